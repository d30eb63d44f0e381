#!/bin/bash
# Makes buildah's image localhost/base, which stands in for the Containerfile's: registries may be unreachable.
#   tests/deploy/base_image.sh FOLDER      as root on Debian 12, from the project's root; FOLDER is scratch space
set -euo pipefail
root=$(realpath -m "$1")
source tests/vm/debian.sh

rm -rf --one-file-system "$root"
mmdebstrap --quiet --variant=apt --skip=check/qemu --include=ca-certificates bookworm "$root"
install_python

# A company's package cache may require this host's CA certificates.
cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' > "$root/etc/pip.conf"

container=$(buildah from scratch)
buildah add --quiet "$container" "$root" /
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$container"
buildah commit --quiet --rm "$container" localhost/base
rm -rf --one-file-system "$root"
