"""Boots the QEMU virtual machine that build.sh built, and runs the test functions of tests/vm/guest/ inside it.

QEMU emulates the CPU in software, and the guest has no NIC: requests and results are files in a shared folder. The
guest's clock counts instructions, so its timeouts do not depend on the host's load. Only its NVMe drive persists.
"""

from __future__ import annotations

import compileall
import shutil
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
CALL_S_MAX = 1800
DRIVE_BYTES = 1 << 30

# Most of these kernel options, and the masked systemd units below, only shorten the boot.
KERNEL_OPTIONS = """
    console=ttyS0 panic=-1 mitigations=off norandmaps cryptomgr.notests init_on_alloc=0 tsc=reliable no_timer_check
    i8042.noaux i8042.nokbd lsm=capability
    initcall_blacklist=ftrace_check_for_weak_functions,trace_eval_init,tracer_init_tracefs
"""
# `noapictimer` skips the APIC timer's calibration, which takes minutes with QEMU's instruction-counting clock.
GUEST_OPTIONS = "noapictimer systemd.default_timeout_start_sec=900 systemd.unit=command.service"
MASKED_UNITS = """
    ldconfig.service modprobe@.service systemd-firstboot.service systemd-hwdb-update.service
    systemd-journal-catalog-update.service systemd-random-seed.service systemd-udev-trigger.service
    systemd-udevd.service systemd-udevd-control.socket systemd-udevd-kernel.socket
"""
ONE_NODE = "-m 2048"
# Two sockets, a node without memory, and one without CPUs as a GB200 has for each GPU. Linux numbers the nodes with
# CPUs first. The drive has only zeroes, to fill the page cache.
FOUR_NODES = """
    -m 1536 -smp 3,sockets=3
    -object memory-backend-ram,id=m0,size=448M -numa node,nodeid=0,cpus=0,memdev=m0
    -object memory-backend-ram,id=m1,size=448M -numa node,nodeid=1,cpus=1,memdev=m1
    -numa node,nodeid=2,cpus=2
    -object memory-backend-ram,id=m3,size=640M -numa node,nodeid=3,memdev=m3
    -numa dist,src=0,dst=1,val=40 -numa dist,src=0,dst=2,val=20 -numa dist,src=1,dst=2,val=40
    -numa dist,src=0,dst=3,val=80 -numa dist,src=1,dst=3,val=120 -numa dist,src=2,dst=3,val=80
    -drive driver=null-co,size=2G,read-zeroes=on,if=virtio
"""


class Machine:
    """A QEMU virtual machine that boots on the first `call`. The folder `image` has its kernel and root file system,
    and `folder` receives its scratch disks, shared folder and console log. `hardware`: QEMU's options for it."""

    def __init__(self, image: Path, folder: Path, hardware: str = ONE_NODE) -> None:
        self._image = image
        self._folder = folder
        self._hardware = hardware
        self._share = folder / "share"
        self._qemu: subprocess.Popen[bytes] | None = None

        self._pack_code()
        with (folder / "drive.img").open("wb") as drive:
            drive.truncate(DRIVE_BYTES)

        shutil.copytree(ROOT / "deploy", self._share / "deploy")
        shutil.copytree(Path(__file__).with_name("guest"), self._share / "guest")
        shutil.copy(Path(__file__).with_name("nfs_server.sh"), self._share)
        (self._share / "command").write_text("python -m guest")
        (self._share / "output").touch()

    def call(self, function: str) -> str | None:
        """Run ``MODULE.FUNCTION`` of tests/vm/guest/ in the virtual machine, and print its output. Return a failure
        message, or None on success. After a failure, the next call reboots the machine."""
        output = self._share / "output"
        printed_bytes = output.stat().st_size
        began_s = time.monotonic()
        result = self._ask(function)

        print(f"==> {function}, {time.monotonic() - began_s:.0f} s: {result}")
        print(output.read_bytes()[printed_bytes:].decode(errors="replace"), end="", flush=True)
        if result == "passed":
            return None

        self.cut_power()
        return f"{function} has failed:\n{result}"

    def cut_power(self) -> None:
        """Kill QEMU, so that the guest's page cache is lost."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()
            self._qemu = None

    def _ask(self, function: str) -> str:
        result = self._share / "result"
        result.unlink(missing_ok=True)
        request = self._share / "request.new"
        request.write_text(function)
        request.replace(self._share / "request")
        if self._qemu is None:
            self._qemu = self._boot()

        ends_s = time.monotonic() + CALL_S_MAX
        while not result.exists():
            assert self._qemu.poll() is None, f"the guest has stopped: see {self._folder}/console"
            assert time.monotonic() < ends_s, f"the guest does not respond: see {self._folder}/console"
            time.sleep(0.1)
        return result.read_text()

    def _pack_code(self) -> None:
        """Build a disk image of the working tree's kvmesh package for the guest. It includes bytecode, since compiling
        takes minutes under emulation."""
        code = self._folder / "code"
        shutil.copytree(ROOT / "mesh", code)
        for name in ("transport", "discovery"):
            shutil.copytree(ROOT / name, code / name)

        assert compileall.compile_dir(code, quiet=1)
        subprocess.run(["mkfs.ext4", "-q", "-d", code, self._folder / "code.img", "64M"], check=True)

    def _boot(self) -> subprocess.Popen[bytes]:
        masks = [f"systemd.mask={unit}" for unit in MASKED_UNITS.split()]
        command = [
            "qemu-system-x86_64", "-nodefaults", "-no-reboot", "-nic", "none", "-display", "none",
            "-accel", "tcg,thread=single,tb-size=512", "-icount", "shift=1", "-cpu", "max,la57=off",
            "-kernel", self._image / "kernel", "-initrd", self._image / "initrd",
            "-append", " ".join([*KERNEL_OPTIONS.split(), GUEST_OPTIONS, *masks]),
            "-serial", "file:console",
            "-drive", f"file={self._image}/root.img,format=raw,if=virtio,snapshot=on",
            "-drive", "file=code.img,format=raw,if=virtio",
            "-drive", "file=drive.img,format=raw,if=none,id=nvme",
            "-device", "nvme,drive=nvme,serial=1,logical_block_size=4096,physical_block_size=4096",
            "-virtfs", "local,path=share,mount_tag=share,security_model=none",
            *self._hardware.split(),
        ]  # fmt: skip
        return subprocess.Popen(command, cwd=self._folder, stdin=subprocess.DEVNULL)
