#!/bin/busybox sh
# Process 1 of the guest of the network tests. It asks for an address by DHCP, echoes on TCP port 7000, serves its
# name on port 80, connects to port 7001 of the machine called "a" to echo there, and has a shell on its console.
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod "$module"; done

mkdir -p /etc /www
cat >/etc/lease <<'END'
#!/bin/sh
[ "$1" = bound ] || exit 0
ifconfig eth0 "$ip" netmask "$subnet" mtu "${mtu:-1500}"
[ -z "$router" ] || route add default gw "$router"
echo "nameserver $dns" >/etc/resolv.conf
echo "<h1>$hostname $ip</h1>" >/www/index.html
END
chmod +x /etc/lease

ifconfig eth0 up
udhcpc -q -f -t 0 -T 1 -s /etc/lease
httpd -h /www
nc -ll -p 7000 -e cat &
while sleep 1; do nc "$(nslookup -type=a a | sed -n 's/^Address: //p')" 7001 -e cat; done 2>/dev/null &
while true; do setsid cttyhack sh; done
