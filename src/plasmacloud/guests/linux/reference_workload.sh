# The functions of the lab's reference workload, which are included in database_init.sh. See data_volume.py.

write_block() { # Write and flush $2 bytes at offset $3 of the data volume, with the label $1 in every sector.
  sql "SELECT writefile('/block', replace(hex(zeroblob($2 / 512)), '00', printf('%-512s', '$1')));" \
    && [ "$row" = "$2" ] \
    && dd if=/block of=/dev/vdb bs="$2" seek=$(($3 / $2)) oflag=direct conv=notrunc,fsync status=none \
    || fail "the data volume cannot be written"
}

write_cold_data() {
  for extent in $(seq @COLD_EXTENTS@); do
    write_block "cold extent $extent" @COLD_EXTENT_BYTES@ $((extent * @COLD_STRIDE_BYTES@))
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
