# shellcheck shell=sh
# The first process of a machine: it prepares the new namespaces, and keeps them alive. It starts on the machine's disk,
# and `Hardware::boot` sets the variables.
set -e

if [ "$HAS_CGROUP" ]; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/session
fi

# The mounts below can hide the files of the test, so those are opened first.
mkdir -p home etc/systemd var driver
[ ! -d /etc/alternatives ] || cp -a /etc/alternatives etc
exec 3<"$PROGRAM" 4<"${SHARED_HOMES:-home}" 5<"${DRIVER:-driver}"
bind() { mount --no-canonicalize --bind "$@"; }

mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/bin /run/lib
touch /run/bin/portwarden
bind /proc/self/fd/3 /run/bin/portwarden
bind /proc/self/fd/4 /home
bind /proc/self/fd/5 /run/lib
bind etc /etc
bind var /var
mount -t tmpfs tmpfs /tmp
exec 3<&- 4<&- 5<&-

cat /proc/sys/kernel/random/uuid >boot_id
bind boot_id /proc/sys/kernel/random/boot_id
echo "${NAME:?}" >/etc/machine-id

for user in root:0 sshd:99 alice:$FIRST_UID bob:$((FIRST_UID + 1)) carol:$((FIRST_UID + 2)) exporter:$((FIRST_UID + 3)); do
    name=${user%:*} id=${user#*:}
    echo "$name:*:$id:$id::/home/$name:/bin/sh"
    [ -e "/home/$name" ] || install -d -o "$id" "/home/$name"
done >/etc/passwd

# All users and all machines have the same key.
if [ "$SHARED_HOMES" ]; then
    [ -e /home/key ] || ssh-keygen -q -t ed25519 -N '' -f /home/key
    for name in root alice bob; do
        [ -e /home/$name/.ssh ] && continue
        install -D -m 600 /home/key /home/$name/.ssh/id_ed25519
        echo "* $(cat /home/key.pub)" >/home/$name/.ssh/known_hosts
        chown -R $name /home/$name
    done
    mkdir /run/sshd
    /usr/sbin/sshd -f /dev/null -h /home/key -o AuthorizedKeysFile=/home/key.pub -o StrictModes=no \
        -o KexAlgorithms=curve25519-sha256
fi

echo ready
while :; do sleep 3600; done
