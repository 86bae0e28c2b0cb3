#!/bin/sh
# Runs as the first process of new namespaces for mounts, processes, the network and control groups. Makes the directory
# $1 hold a copy of this machine, whose changes are kept in memory, and runs the script $2 in it.
set -eu
cd "$1"
mount -t tmpfs tmpfs .
cd "$PWD"
mkdir changes work root
mount -t overlay overlay -o lowerdir=/,upperdir=changes,workdir=work root
cd root
for place in dev run sys tmp; do mount -t tmpfs -o mode=755 tmpfs $place; done
mkdir -p dev/pts dev/shm sys/fs/cgroup
chmod 1777 dev/shm tmp
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
ln -s /proc/self/fd pts/ptmx dev
mount -t devpts -o newinstance devpts dev/pts
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t proc proc proc
# The kernel's settings are those of the real machine.
mount -o bind,ro proc/sys proc/sys
ip link set lo up
pivot_root . mnt
umount --lazy /mnt
# Only the users of a new installation, and no rule that keeps packages from starting or from installing manuals.
cp /usr/share/base-passwd/passwd.master /etc/passwd
cp /usr/share/base-passwd/group.master /etc/group
rm -f /etc/shadow /etc/gshadow /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/*
: >/var/lib/dpkg/statoverride
echo apart
exec sh -ec "$2" >/dev/null
