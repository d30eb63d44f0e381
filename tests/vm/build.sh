#!/bin/bash
# Builds the guest of `make test-vm`: Debian 12 with systemd and Linux 6.12, and the slim install with NIXL.
#   tests/vm/build.sh FOLDER PYTHON NIXL      as root on Debian 12, from the project's root
# FOLDER gets kernel, initrd and root.img. Each boot mounts the working tree's code over the installed package.
set -euo pipefail
folder=$(realpath -m "$1")
python=$2
nixl=$3
root=$folder/root
site=opt/kvmesh/lib/python3.11/site-packages

install_debian() {
  mmdebstrap --quiet --variant=essential --skip=check/qemu \
    --include=systemd,udev,dbus,kmod,mount,procps,passwd,python3,iproute2,busybox-static \
    --include=ibverbs-providers,ibverbs-utils,xfsprogs,e2fsprogs,dmsetup bookworm "$root"

  echo guest > "$root/etc/hostname"
  echo '127.0.0.1 localhost guest' > "$root/etc/hosts"
  : > "$root/etc/resolv.conf"
}

install_kernel() {
  (cd "$folder" && apt-get download -qq "$kernel")
  dpkg-deb --fsys-tarfile "$folder/$kernel"_*.deb |
    tar -x -C "$root" --keep-directory-symlink --exclude={gpu,sound,media,wireless,ethernet}
  rm "$folder/$kernel"_*.deb

  chroot "$root" depmod "$version"
  cp "$root/boot/vmlinuz-$version" "$folder/kernel"
}

install_kvmesh() {
  local install=("$python" -m pip --disable-pip-version-check --quiet --quiet install --target "$root/$site")
  chroot "$root" python3 -m venv --without-pip /opt/kvmesh
  "${install[@]}" --requirement <(grep -v '^grpc\|^xds' deploy/requirements-slim.txt)
  "${install[@]}" --upgrade --no-deps . "$nixl"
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

build_initrd() {
  local modules module name
  mkdir -p "$root"/initrd/{dev,new}
  cp "$root/bin/busybox" "$root/initrd"
  modules=$(chroot "$root" modprobe -S "$version" -aD virtio_pci virtio_blk crc32c_generic ext4 9pnet_virtio 9p |
    awk '/^insmod/ && !seen[$2]++ {print $2}')

  {
    echo '#!/busybox sh'
    for module in $modules; do
      name=$(basename "$module" .xz)
      xz -dcf "$root$module" > "$root/initrd/$name"
      echo "/busybox insmod /$name"
    done
    echo '/busybox mount -t devtmpfs dev /dev'
    echo '/busybox mount -t ext4 /dev/vda /new'
    echo 'exec /busybox switch_root /new /lib/systemd/systemd'
  } | install /dev/stdin "$root/initrd/init"
  (cd "$root/initrd" && find . | ./busybox cpio -o -H newc > "$folder/initrd")
}

fail() {
  echo "make test-vm needs $1" >&2
  exit 1
}

[ "$(id -u)" = 0 ] || fail root
[[ $("$python" --version) = "Python 3.11."* ]] || fail "Python 3.11, which the guest has"
hash mmdebstrap qemu-system-x86_64 mkfs.ext4 xz || fail "apt install mmdebstrap qemu-system-x86 e2fsprogs xz-utils"
kernel=$(apt-cache depends linux-image-6.12-amd64 | awk '/Depends/ && !found++ {print $2}') ||
  fail "Debian 12's package lists: apt-get update"
version=${kernel#linux-image-}

rm -rf --one-file-system "$root" "$folder/root.img"
mkdir -p "$folder"
install_debian
install_kernel
install_kvmesh
install_unit
build_initrd
mkfs.ext4 -q -d "$root" "$folder/root.img" 3G
rm -rf --one-file-system "$root"
