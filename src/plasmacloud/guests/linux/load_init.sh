#!/bin/busybox sh
# Process 1 of the lab's load guest. The name of its second disk chooses its work; without one, it commits.
export PATH=/bin

mount -t devtmpfs dev /dev
mount -t proc proc /proc
mkdir -p /data /sys
mount -t sysfs sys /sys
ln -sf /proc/sys/kernel/random/uuid /dev/urandom
for module in /modules/*; do insmod "$module"; done
work=commit
[ ! -e /dev/vdb ] || read -r work </sys/block/vdb/serial

spin() { while :; do :; done; }

case "$work" in
  spin)
    for _ in $(seq "$(nproc)"); do spin & done
    echo "LOADED."
    wait
    ;;
  write)
    head -c 1048576 /bin/busybox >/sample
    read -r sectors </sys/block/vdb/size
    samples=$(for _ in $(seq $((sectors / 2048))); do echo /sample; done)
    while cat $samples | dd of=/dev/vdb bs=1M iflag=fullblock oflag=direct conv=fsync status=none; do echo "LOADED."; done
    ;;
  commit)
    mount -t ext4 -o noatime /dev/vda2 /data
    commit="INSERT INTO transactions VALUES (NULL, 1, 'payload');"
    {
      echo "PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = FULL;"
      yes "$commit $commit $commit $commit SELECT 'COMMIT ' || last_insert_rowid() || ' in boot 1.';"
    } | /bin/sqlite3 -batch -bail -init /dev/null /data/@DATABASE@
    ;;
esac
echo "FAILED: the work has ended"
while :; do sleep 60; done
