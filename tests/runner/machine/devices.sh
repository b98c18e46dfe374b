# shellcheck shell=sh
# Gives a machine the device nodes of four GPUs, an address besides loopback, and an account that enforcement exempts.
set -e
chmod -R a+rx /run/lib
ip address add 10.66.0.1/32 dev lo
echo portwarden-exempt:x:900:exporter >/etc/group

# The major number 120 is reserved for local use. It stands for that of nvidia-caps.
mkdir /run/dev
for minor in 1 2 3 4; do
    mknod -m 666 /run/dev/gpu$minor c 195 $minor
    mknod -m 666 /run/dev/cap$minor c 120 $minor
done
echo '120 nvidia-caps' >/run/devices
mount --bind /run/devices /proc/devices
mount -t tmpfs tmpfs /proc/driver
mkdir /proc/driver/nvidia-caps
printf 'gpu1/%s/access %s\n' gi2 1 gi2/ci0 2 gi3 3 gi3/ci0 4 >/proc/driver/nvidia-caps/mig-minors
