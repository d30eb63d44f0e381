#!/usr/bin/env bash
# Runs Python on a copy of the package whose C modules are built with AddressSanitizer and UBSan. Needs gcc.
#
#   tests/fuzz/parsers/sanitized.sh .venv/bin/python -m tests.fuzz.parsers c
set -euo pipefail
cd "$(dirname "$0")/../../.."
python=$1

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -r mesh "$copy/kvmesh"
cp -r transport discovery "$copy/kvmesh"
rm -f "$copy"/kvmesh/transport/*.so

include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
for source in transport/*.c; do
    gcc -shared -fPIC -g -O2 -fsanitize=address,undefined -fno-sanitize-recover=all -I"$include" "$source" \
        -o "$copy/kvmesh/${source%.c}.so"
done

# Python's own allocator would hide small overflows, and Python frees little at its exit. Without libstdc++, ASan aborts
# at the first C++ exception.
preload="$(gcc -print-file-name=libasan.so) $(gcc -print-file-name=libstdc++.so.6)"
sanitized() {
    # Older runtimes of ASan crash under the wide address randomization of newer kernels.
    setarch --addr-no-randomize \
        env PYTHONPATH="$copy" PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0 LD_PRELOAD="$preload" "$@"
}

sanitized "$python" -c "from kvmesh.transport import _sending; assert _sending.__file__.startswith('$copy')"
sanitized "$@"
