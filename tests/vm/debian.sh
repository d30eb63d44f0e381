# shellcheck shell=bash
# The steps that build a virtual machine with Debian 12 and Linux 6.12, for tests/vm/build.sh and tests/pods/build.sh.
# They work in $folder, and assemble the root file system in $root.

fail() {
  echo "building the virtual machine needs $1" >&2
  exit 1
}

prepare_build() {
  [ "$(id -u)" = 0 ] || fail root
  hash mmdebstrap qemu-system-x86_64 mkfs.ext4 xz || fail "apt install mmdebstrap qemu-system-x86 e2fsprogs xz-utils"
  kernel=$(apt-cache depends linux-image-6.12-amd64 | awk '/Depends/ && !found++ {print $2}') ||
    fail "Debian 12's package lists: apt-get update"
  version=${kernel#linux-image-}

  rm -rf --one-file-system "$root" "$folder/root.img"
  mkdir -p "$folder"
}

# install_debian PACKAGES: with these beside the ones that every machine has, separated by commas.
install_debian() {
  mmdebstrap --quiet --variant=essential --skip=check/qemu \
    --include=kmod,mount,procps,iproute2,busybox-static,nfs-kernel-server --include="$1" bookworm "$root"

  echo guest > "$root/etc/hostname"
  echo '127.0.0.1 localhost guest' > "$root/etc/hosts"
  : > "$root/etc/resolv.conf"
}

# Debian 12's own Python is too old. conda-forge's goes into /usr/local, as in the image that agents run in.
install_python() {
  hash micromamba || fail micromamba
  micromamba create --yes --quiet --always-copy --prefix "$root/python" --relocate-prefix /usr/local \
    --override-channels --channel conda-forge "python=$(cat .python-version)" pip
  rm -rf --one-file-system "$root/usr/local"
  mv "$root/python" "$root/usr/local"
}

install_kernel() {
  (cd "$folder" && apt-get download -qq "$kernel")
  dpkg-deb --fsys-tarfile "$folder/$kernel"_*.deb |
    tar -x -C "$root" --keep-directory-symlink --exclude={gpu,sound,media,wireless,ethernet}
  rm "$folder/$kernel"_*.deb

  chroot "$root" depmod "$version"
  cp "$root/boot/vmlinuz-$version" "$folder/kernel"
}

# build_initrd PROGRAM: it mounts the first drive, and runs that program of it as the first process.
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
    echo "exec /busybox switch_root /new $1"
  } | install /dev/stdin "$root/initrd/init"
  (cd "$root/initrd" && find . | ./busybox cpio -o -H newc > "$folder/initrd")
}
