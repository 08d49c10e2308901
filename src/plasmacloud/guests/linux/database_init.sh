#!/bin/busybox sh
# Process 1 of the built-in Linux guest: commits numbered transactions until the power button is pressed.
# Starting a process is slow under emulation, so the loop uses only shell built-ins.
export PATH=/bin

fail() { # The guest stays up, so that a failure is not hidden by a restart.
  echo "FAILED: $1"
  while [ ! -e /stop ]; do sleep 1; done
  poweroff -f
}

sql() { # Run statements that end with a query, and wait for its row. SQLite exits at the first error.
  echo "$1" >&3 && read -r row <&4
}

obey() { # Run a command from the console: `fill` writes a file of 16 MiB, and `trim` deletes it and frees its blocks.
  case "$1" in
    fill) dd if=/dev/random of=/data/filler bs=1M count=16 iflag=fullblock conv=fsync 2>/dev/null ;;
    trim) rm -f /data/filler && sync && fstrim /data ;;
    slow) : >/slow ;; # Commit only twice a second.
    fast) rm -f /slow ;;
    measure) $reference && measure ;;
    *) return ;;
  esac && echo "DONE $1."
}

@REFERENCE_WORKLOAD@

trap '' PIPE
mount -t devtmpfs dev /dev
mount -t proc proc /proc
# SQLite seeds itself from /dev/urandom, whose first read gathers entropy for over a second under emulation.
ln -sf /proc/sys/kernel/random/uuid /dev/urandom
for module in /modules/*; do insmod "$module"; done

mkdir -p /data /sys /etc/acpi/PWRF
printf '#!/bin/sh\n: >/stop\n' >/etc/acpi/PWRF/00000080
chmod +x /etc/acpi/PWRF/00000080
acpid -f -l /dev/null -p /acpid.pid &

reference=false
if [ -e /dev/vdb ] && mount -t sysfs sys /sys; then
  read -r serial </sys/block/vdb/serial
  [ "$serial" != @VOLUME_NAME@ ] || reference=true
fi
if $reference; then start_network & fi

mount -t ext4 -o noatime,errors=remount-ro /dev/vda2 /data || fail "the file system cannot be mounted"
while read -r typed; do obey "$typed"; done </dev/console &
mkfifo /requests /rows /never
/bin/sqlite3 -batch -bail -init /dev/null /data/@DATABASE@ </requests >/rows &
sqlite=$!
exec 3>/requests 4</rows 5<>/never

# Frequent checkpoints keep the write-ahead log short, which the next boot has to read after a crash.
sql "PRAGMA locking_mode = EXCLUSIVE;" && sql "PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 200;" \
  && sql "INSERT INTO boots VALUES (NULL);
    SELECT last_insert_rowid() || ' ' || coalesce(
      (SELECT number || ' ' || boot FROM transactions ORDER BY number DESC LIMIT 1), '0 0');" \
  || fail "the database cannot be opened"
set -- $row
boot=$1 number=$2
echo "BOOT $boot found transaction $number of boot $3."
if $reference && [ "$number" = 0 ]; then write_cold_data; fi

while [ ! -e /stop ]; do
  number=$((number + 1))
  if $reference; then write_blocks; fi
  sql "BEGIN; INSERT INTO transactions SELECT number, $boot, @PAYLOAD@ FROM (SELECT $number AS number); COMMIT; SELECT 1;" \
    || fail "transaction $number cannot be committed"
  echo "COMMIT $number in boot $boot."
  if $reference; then publish_commit; fi
  read -r -t 0.05 _ <&5
  [ ! -e /slow ] || read -r -t 0.45 _ <&5
done

exec 3>&-
wait $sqlite && umount /data && echo "SHUTDOWN clean."
stty -F /dev/console onlcr # Changing the settings waits until the console has sent everything.
poweroff -f
