#!/bin/bash
# build.sh ENVIRONMENT: compiles the software GPU into ENVIRONMENT/software_gpu, against the headers of its wheels.
set -euo pipefail

sources=$(dirname "$(realpath "$0")")
environment=$(realpath "$1")
packages=$("$environment/bin/python" -c 'import site; print(site.getsitepackages()[0])')
cuda=$packages/nvidia/cu13

symbols() { nm --dynamic "$@" | awk '{sub(/@.*/, "", $NF); print $NF}'; }
runtime_functions() { symbols --defined-only "$cuda/lib/libcudart.so.13" | grep '^_*cuda'; }
driver_functions() { gcc -E -x c "$cuda/include/cuda.h" | grep -oP '^\s*(__attr\S+ )?CUresult\s+\Kcu\w+'; }
nvml_functions() { grep -oP '_nvmlGetFunctionPointer\("\K\w+' "$packages/vllm/third_party/pynvml.py"; }
cublas_functions() { symbols --undefined-only "$packages/torch/lib/libtorch_cuda.so" | grep '^cublas'; }

# stubs BODY: a weak C function for each name on stdin. In BODY, & stands for the name.
stubs() { sort -u | sed "s/.*/__attribute__((weak)) int &() { $1 }/"; }

rm -rf "$environment/software_gpu"
mkdir "$environment/software_gpu"
cd "$environment/software_gpu"

# The functions that runtime/ lacks return "not supported": 801 in CUDA, and 3 in NVML.
{
    echo 'void softcuda_log_once(const char*);'
    { runtime_functions; driver_functions; } | stubs 'softcuda_log_once("missing: &"); return 801;'
    nvml_functions | stubs 'return 3;'
    cublas_functions | stubs 'return 0;'
} >stubs.c
gcc -fPIC -c stubs.c

# One library stands for the runtime, the driver and NVML.
echo 'libcudart.so.13 { global: cuda*; __cuda*; };' >versions
g++ -std=c++17 -O1 -fPIC -shared -pthread -Wno-deprecated-declarations -I"$cuda/include" "$sources"/runtime/*.cpp stubs.o \
    -Wl,-soname,libcudart.so.13,--version-script,versions,-Bsymbolic-functions -o libcudart.so.13
for name in libcuda.so libcuda.so.1 libnvidia-ml.so.1; do
    ln -s libcudart.so.13 "$name"
done

g++ -std=c++20 -fPIC -shared -I"$cuda/include" -I"$packages/torch/include" "$sources/operators.cpp" \
    -L"$packages/torch/lib" -lc10 -lc10_cuda -ltorch_cpu -o libsoftcuda_operators.so
