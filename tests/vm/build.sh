#!/bin/bash
# Builds the guest of `make test-vm`: Debian 12 with systemd and Linux 6.12, and a plain install with NIXL.
#   tests/vm/build.sh FOLDER NIXL      as root on Debian 12, from the project's root
# FOLDER gets kernel, initrd and root.img. Each boot mounts the working tree's code over the installed package.
set -euo pipefail
folder=$(realpath -m "$1")
nixl=$2
root=$folder/root
site=opt/kvmesh/lib/python$(cat .python-version)/site-packages
source tests/vm/debian.sh

install_kvmesh() {
  chroot "$root" /usr/local/bin/python -m venv --without-pip /opt/kvmesh
  "$root/usr/local/bin/python" -m pip --disable-pip-version-check --quiet --quiet install --target "$root/$site" .
  "$root/usr/local/bin/python" -m pip --disable-pip-version-check --quiet --quiet install --target "$root/$site" \
    --no-deps "$nixl"
  rm -rf kvmesh.egg-info # in this folder, its version would hide that of the installed package
  sed '1c#!/opt/kvmesh/bin/python' "$root/$site/bin/kvmesh" | install /dev/stdin "$root/opt/kvmesh/bin/kvmesh"
}

# The unit that the guest boots into. It runs /share/command, and then powers off.
install_unit() {
  cat > "$root/etc/systemd/system/command.service" <<END
[Unit]
Wants=dbus.socket
SuccessAction=poweroff-force
FailureAction=poweroff-force
[Service]
Environment=PATH=/opt/kvmesh/bin:/usr/sbin:/usr/bin PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
OOMPolicy=continue
ExecStartPre=mount --mkdir -t 9p -o trans=virtio,msize=512000 share /share
ExecStartPre=mount -o ro /dev/vdb /$site/kvmesh
ExecStart=bash -c 'cd /share; bash command 2>&1 | cat >> output'
END
}

prepare_build
install_debian systemd,udev,dbus,passwd,ibverbs-providers,ibverbs-utils,xfsprogs,e2fsprogs,dmsetup,samba,cifs-utils
install_kernel
install_python
install_kvmesh
install_unit
build_initrd /lib/systemd/systemd
mkfs.ext4 -q -d "$root" "$folder/root.img" 3G
rm -rf --one-file-system "$root"
