# The functions of the lab's reference workload, which are included in database_init.sh. See data_volume.py.

write_block() { # Write and flush $2 bytes at offset $3 of the data volume, with the label $1 in every sector.
  sql "SELECT writefile('/block', replace(hex(zeroblob($2 / 512)), '00', printf('%-512s', '$1')));" \
    && [ "$row" = "$2" ] \
    && dd if=/block of=/dev/vdb bs="$2" seek=$(($3 / $2)) oflag=direct conv=notrunc,fsync status=none \
    || fail "the data volume cannot be written"
}

write_cold_data() {
  read -r sectors </sys/block/vdb/size
  for extent in $(seq @COLD_EXTENTS@); do
    write_block "cold extent $extent" @COLD_EXTENT_BYTES@ $((extent * sectors * @COLD_STRIDE_BYTES_PER_SECTOR@))
  done
}

write_blocks() { # Write the blocks of this transaction. Each ring has an offset, a block size, slots and a period.
  set -- @RINGS@
  while [ $# -gt 0 ]; do
    [ $((number % $4)) != 0 ] || write_block "transaction $number boot $boot" "$2" $(($1 + number / $4 % $3 * $2))
    shift 4
  done
}

start_network() {
  for module in /optional-modules/*; do insmod "$module"; done
  printf '#!/bin/sh\n[ "$1" != bound ] || ifconfig eth0 "$ip" netmask "$subnet"\n' >/etc/lease
  chmod +x /etc/lease
  ifconfig eth0 up
  udhcpc -q -f -t 0 -T 1 -s /etc/lease >/dev/null 2>&1
}

publish_commit() { # From the first commit on, answer each line from a client with the newest acknowledgement.
  echo "COMMIT $number in boot $boot." 1<>/status # Without truncation, a reader never finds the file empty.
  if [ -z "$server" ]; then
    nc -ll -p @SERVICE_PORT@ -e sh -c 'while read -r _ && read -r status </status; do echo "$status"; done' 3>&- &
    server=$!
  fi
}

timed() { # Run a command, and append its duration in hundredths of a second to $times.
  read -r began _ </proc/uptime && "$@" && read -r ended _ </proc/uptime || return
  times="$times $((${ended%.*} * 100 + 1${ended#*.} - ${began%.*} * 100 - 1${began#*.}))"
}

repeat() { for _ in $(seq "$1"); do echo "$2"; done; }

write_sample() { # The sample lies between the rings and the first cold extent.
  cat $(repeat @SAMPLE_MIB@ /sample) \
    | dd of=/dev/vdb bs=1M seek=16 iflag=fullblock oflag=direct conv=notrunc,fsync status=none
}

commit_sample() {
  { echo "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE t (n);"
    repeat @SAMPLE_COMMITS@ "INSERT INTO t VALUES (1);"; } | sqlite3 -bail -init /dev/null /data/sample.db >/dev/null
}

measure() { # Time sequential writes, sequential reads and small commits.
  times=
  rm -f /data/sample.db* # A crash soon after the last measurement may have undone the removal below.
  head -c 1048576 /bin/busybox >/sample && timed write_sample \
    && timed dd if=/dev/vdb of=/dev/null bs=1M skip=16 count=@SAMPLE_MIB@ iflag=direct status=none \
    && timed commit_sample && rm /sample /data/sample.db || return
  blkdiscard -o $((16 << 20)) -l $((@SAMPLE_MIB@ << 20)) /dev/vdb
  echo "MEASURED$times."
}
