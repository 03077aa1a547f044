#!/bin/bash
# The first process of a simulated host, started in new namespaces: host.sh CACHE NAME CGROUP_CONTROLLER...
# The host sees CACHE as /cache, and keeps its data and logs in /state.
set -eu
cache=$1 name=$2 && shift 2
hostname "$name"
ip link set lo up

cd "$cache/run/$name"
mkdir upper work root state
mount -t overlay overlay -o lowerdir=../../debian-13,upperdir=upper,workdir=work root
cd root
mkdir cache state old
mount --bind "$cache" cache
mount --bind ../state state

# Only the network's settings belong to the namespace, so all others are read-only.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro "$PWD/proc/sys"
mount -t sysfs -o ro sysfs sys
mount -t tmpfs tmpfs sys/fs/cgroup
for controller; do
    mkdir "sys/fs/cgroup/$controller"
    mount -t cgroup -o "${controller/systemd/none,name=systemd}" cgroup "sys/fs/cgroup/$controller"
done
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs dev
mkdir dev/{pts,shm}
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s null dev/kmsg

# The kubelet insists on these values. It reads them from plain files, and the kernel keeps its own.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    path=${setting%=*}
    echo "${setting#*=}" > "run/${path##*/}"
    test ! -e "proc/sys/$path" || mount --bind "run/${path##*/}" "proc/sys/$path"
done
echo "127.0.0.1 localhost $name" > etc/hosts
echo "nameserver 127.0.0.1" > etc/resolv.conf

pivot_root . old
hash -r
umount --lazy /old
mount --make-rshared /
echo ready
exec catatonit -P
