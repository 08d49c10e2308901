#!/usr/bin/env bash
# Usage, as root on Debian 12: build_debian_guest.sh DIRECTORY
# Builds root.raw, data.raw and the SSH key of root for a guest with Debian's kernel, systemd, udev, sshd and cloud-init.
# Without cloud-init data, the guest configures static addresses by the NIC names of Proxmox and VMware.
# The packages are only unpacked and then set up here, which takes a tenth of the time of debootstrap.
set -euo pipefail
out=$(realpath "$1")
root=$out/root
rm -rf "$root" "$out"/{initrd,data,key,key.pub,*.raw}
mkdir -p "$out/debs/partial" "$root"/usr/{bin,sbin,lib,lib64}
for directory in bin sbin lib lib64; do ln -s usr/$directory "$root/$directory"; done

: >"$out/status"
apt-get -qq -y -d --no-install-recommends -o Debug::NoLocking=1 -o APT::Sandbox::User=root \
  -o Dir::State::status="$out/status" -o Dir::Cache::archives="$out/debs" install \
  base-files base-passwd bash dash coreutils util-linux grep sed mawk findutils hostname login gzip libc-bin usr-is-merged \
  linux-image-amd64 busybox-static systemd-sysv udev dbus cloud-init netplan.io openssh-server ifupdown iproute2 \
  e2fsprogs fdisk grub-pc-bin
for package in "$out"/debs/*.deb; do
  case ${package##*/} in perl*|libperl*|locales_*|initramfs*|*klibc*|dpkg_*|gnupg*|gpg*|python-babel*) continue;; esac
  dpkg-deb --fsys-tarfile "$package" | tar -x -C "$root" --keep-directory-symlink \
    --exclude=./usr/share/{doc,man,locale,info} --exclude='*/kernel/'{sound,drivers/{gpu,media,infiniband,iio,net/{wireless,ethernet}}}
done

cd "$root"
mkdir -p root/.ssh var/log srv boot/grub etc/netplan
cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
echo 'sshd:x:101:65534::/run/sshd:/usr/sbin/nologin' >>etc/passwd
chroot . sh -c 'ldconfig; pwconv; grpconv; systemd-sysusers' 2>/dev/null
ln -sf mawk usr/bin/awk
for kind in auth account password session session-noninteractive; do
  echo "${kind%-*} required pam_unix.so" >etc/pam.d/common-$kind
done
cp usr/share/openssh/sshd_config etc/ssh/
cp usr/share/libc-bin/nsswitch.conf etc/
echo '127.0.0.1 localhost' >etc/hosts
echo debian >etc/hostname
echo 0123456789abcdef0123456789abcdef >etc/machine-id
ssh-keygen -q -t ed25519 -N '' -f etc/ssh/ssh_host_ed25519_key
ssh-keygen -q -t ed25519 -N '' -C test -f "$out/key"
cp "$out/key.pub" root/.ssh/authorized_keys
printf 'LABEL=root / ext4 defaults 0 0\nLABEL=data /srv ext4 nofail,x-systemd.device-timeout=900 0 0\n' >etc/fstab
printf 'allow-hotplug %s\niface %s inet static\n  address %s/24\n' \
  ens18 ens18 192.0.2.18 enp6s18 enp6s18 192.0.2.6 ens192 ens192 192.0.2.192 >etc/network/interfaces
cat >etc/cloud/cloud.cfg.d/90-test.cfg <<'END'
datasource_list: [NoCloud, ConfigDrive]
ssh_genkeytypes: [ed25519]
disable_root: false
cloud_init_modules: [set_hostname, users-groups, ssh, set-passwords]
system_info: {network: {renderers: [netplan], activators: [netplan]}}
END
rm -rf etc/init.d etc/update-motd.d
systemctl -q --root=. enable cloud-init-local cloud-init ssh networking
# Each process costs about a second under emulation, so the guest starts only what the tests need.
find lib/systemd/system/{sysinit,multi-user,timers}.target.wants -type l \
  ! -name '*udev*' ! -name systemd-journald.service ! -name dbus.service -delete
find lib/systemd/system-generators -name 'systemd-*' ! -name '*fstab*' -delete
find lib/udev/rules.d -type f ! -name '*net*' ! -name '*ifupdown*' ! -name '*storage.rules' ! -name '99-*' -delete
sed -i 's/^ExecStart=.*/ExecStart=udevadm trigger --action=add -s net -s block/' lib/systemd/system/systemd-udev-trigger.service
ln -sfn /run var/run
unset PYTHONDONTWRITEBYTECODE
# Running the Python programs once caches their bytecode, which saves much time under emulation.
chroot . python3 -c 'import cloudinit.cmd.main, cloudinit.sources.DataSourceNoCloud, cloudinit.distros.debian, jsonschema'
chroot . python3 -m compileall -q /usr/lib/python3/dist-packages/cloudinit
touch dev/null
chroot . netplan info >/dev/null

kernel=$(ls usr/lib/modules)
chroot . depmod "$kernel"
mkdir -p "$out"/initrd/{bin,dev,proc,new}
cp usr/bin/busybox "$out/initrd/bin/"
{
  echo '#!/bin/busybox sh'
  echo '/bin/busybox --install -s /bin; mount -t devtmpfs dev /dev; mount -t proc proc /proc'
  chroot . modprobe -S "$kernel" -a --show-depends virtio_pci virtio_net virtio_rng isofs virtio_blk virtio_scsi ahci sd_mod ext4 |
    awk '$1 == "insmod" && !seen[$2]++ {print $2}' |
    while read -r module; do cp ".$module" "$out/initrd/"; echo "insmod /${module##*/}"; done
  echo 'until mount -t ext4 -o ro /dev/?d?1 /new; do sleep 1; done'
  echo 'mount --move /dev /new/dev; exec switch_root /new /sbin/init'
} >"$out/initrd/init"
chmod +x "$out/initrd/init"
(cd "$out/initrd" && find . | bin/busybox cpio -o -H newc) >initrd.img
# Emulation on a busy machine is too slow for the usual timeouts.
arguments='ro console=ttyS0 quiet mitigations=off cryptomgr.notests no_timer_check'
arguments+=' systemd.default_timeout_start_sec=1800 systemd.service_watchdogs=0'
arguments+=' init_on_alloc=0 audit=0 lsm=capability'
arguments+=' initcall_blacklist=ftrace_check_for_weak_functions,trace_eval_init,tracer_init_tracefs,btf_module_init'
printf 'linux /boot/vmlinuz-%s %s\ninitrd /initrd.img\nboot\n' "$kernel" "$arguments" >boot/grub/grub.cfg
chroot . grub-mkimage -O i386-pc -p '(hd0,msdos1)/boot/grub' -o /core.img biosdisk part_msdos ext2 normal linux

truncate -s 1G disk.raw
echo 'start=2048, type=83, bootable' | chroot . sfdisk -q --no-tell-kernel /disk.raw
dd if=usr/lib/grub/i386-pc/boot.img of=disk.raw bs=440 count=1 conv=notrunc status=none
dd if=core.img of=disk.raw bs=512 seek=1 conv=notrunc status=none
mv disk.raw "$out"
cd "$out"
mkfs.ext4 -q -F -L root -E offset=1048576,nodiscard -d root disk.raw 1023M
mkdir data
echo 'from the old hypervisor' >data/note
mkfs.ext4 -q -L data -d data data.raw 64M
mv disk.raw root.raw
