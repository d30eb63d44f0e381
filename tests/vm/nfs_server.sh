#!/bin/bash
# In a virtual machine: exports /srv/share by NFS 4, with the shortest lease. It maps every user to 50000, as an access
# point of EFS does.
set -eu
modprobe -a nfsd nfsv4
mount -t nfsd nfsd /proc/fs/nfsd
install --directory --owner=50000 --group=50000 /srv/share
exportfs -o rw,fsid=0,no_subtree_check,insecure,all_squash,anonuid=50000,anongid=50000 '*:/srv/share'
rpc.mountd --no-nfs-version 2 --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --lease-time 10 --grace-time 10 4
