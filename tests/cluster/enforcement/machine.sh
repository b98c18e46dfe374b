# Prepares new mount, network and cgroup namespaces as a machine with three users, and keeps them alive.
# The arguments are the program, and the directory with the stand-in for NVIDIA's library and with `probe`.
set -e
exec 3<"$1" 4<"$2"
ip link set lo up
ip address add 10.66.0.1/32 dev lo
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir /sys/fs/cgroup/session
for dir in /run /var /home /etc /tmp; do mount -t tmpfs -o mode=755 tmpfs $dir; done
chmod 1777 /tmp
mkdir /run/bin /run/lib /run/dev
touch /run/bin/portwarden
mount --no-canonicalize --bind /proc/self/fd/3 /run/bin/portwarden
mount --no-canonicalize --bind /proc/self/fd/4 /run/lib
chmod -R a+rx /run/lib

echo 0123456789abcdef >/etc/machine-id
echo root:x:0:0::/root:/bin/sh >/etc/passwd
id=2001
for user in alice bob carol exporter; do
    echo $user:x:$id:$id::/home/$user:/bin/sh >>/etc/passwd
    install -d -o $id /home/$user
    id=$((id + 1))
done
echo portwarden-exempt:x:900:exporter >/etc/group

# The major number 120 is reserved for local use. It stands for that of nvidia-caps.
for minor in 1 2 3 4; do
    mknod -m 666 /run/dev/gpu$minor c 195 $minor
    mknod -m 666 /run/dev/cap$minor c 120 $minor
done
echo '120 nvidia-caps' >/run/devices
mount --bind /run/devices /proc/devices
mount -t tmpfs tmpfs /proc/driver
mkdir /proc/driver/nvidia-caps
printf 'gpu1/%s/access %s\n' gi2 1 gi2/ci0 2 gi3 3 gi3/ci0 4 >/proc/driver/nvidia-caps/mig-minors
echo ready
exec sleep infinity 3<&- 4<&-
