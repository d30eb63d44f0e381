"""Tests of the disk cache on an NVMe drive with 4 KiB sectors: I/O errors under ext4, and a power cut under XFS."""

from pathlib import Path

from .agents import SPACE, Agent, chain, namespace
from .hosts import create_hosts, shell, wait_until

DRIVE = "/dev/nvme0n1"
SECTORS = 524288
BROKEN_SECTORS = 16384
HEALTHY_TABLE = f"0 {SECTORS} linear {DRIVE} 0"

NEW = namespace("new")
PURGED = namespace("purged")
NEW_KEYS = chain(0, 8, NEW)
PURGED_KEYS = chain(0, 8, PURGED)
CONVERSATIONS = [chain(seed, 8) for seed in range(8)]


def _find_drive():
    create_hosts()
    shell("modprobe -a nvme dm_mod")
    wait_until(Path(DRIVE).is_block_device, "the drive appears")


def _start_agent(device, name):
    """Mount `device`, and start a standalone agent with its disk cache there. `name` names the agent's state folder."""
    shell(f"mount {device} /mnt; chown h3 /mnt")
    alone = f"--mesh-port 0 --gossip-port 0 --state-dir /home/h3/{name}"
    agent = Agent(3, f"{alone} --transports zmq --disk /mnt:16MiB --disk-write all")
    wait_until(lambda: _disk(agent)["state"] == "used", "the disk opens")
    return agent


def _disk(agent):
    return agent.mesh.stats()["disk"]["disks"][0]


def _write(agent, keys, space=SPACE):
    written = _disk(agent)["written"] + len(keys)
    agent.put(keys, space)
    wait_until(lambda: _disk(agent)["written"] >= written, "the chunks are written")


def _purge(agent, tenant):
    code, _ = agent.command(f"purge --tenant {tenant} --yes")
    return code


def _chunks_in_file(keys):
    data = Path("/mnt/kvmesh/data").read_bytes()
    starts = {data[offset : offset + 32] for offset in range(0, len(data), 4096)}
    return sum(bytes(key) in starts for key in keys)


def _load_table(table):
    shell(f"echo '{table}' | dmsetup load drive; dmsetup resume --noudevsync --nolockfs drive")


def _break_data_file():
    """Make I/O fail on the first blocks of the disk cache's data file only, so that the file system stays mounted."""
    first = 8 * int(shell("""filefrag -v /mnt/kvmesh/data | awk '$1 == "0:" {print $4 + 0}'"""))
    end = first + BROKEN_SECTORS
    _load_table(
        f"0 {first} linear {DRIVE} 0\n{first} {BROKEN_SECTORS} error\n{end} {SECTORS - end} linear {DRIVE} {end}"
    )


def purge_succeeds_when_the_drive_is_back():
    _find_drive()
    shell(f"dmsetup create --noudevsync drive --table '{HEALTHY_TABLE}'; mkfs.ext4 -qF -b 4096 -E nodiscard /dev/dm-0")
    agent = _start_agent("/dev/dm-0", "errors")

    # Fill the file system. Writes to the disk cache must still succeed, since its space is preallocated.
    shell("! fallocate -l 1G /mnt/filler")
    _write(agent, NEW_KEYS, NEW)
    Path("/mnt/filler").unlink()
    assert _chunks_in_file(NEW_KEYS) == len(NEW_KEYS)

    _break_data_file()
    assert _purge(agent, "new") == 2

    _load_table(HEALTHY_TABLE)
    wait_until(lambda: _disk(agent)["state"] == "used", "the disk is used again", interval_s=5)
    assert _purge(agent, "new") == 0
    assert _chunks_in_file(NEW_KEYS) == 0

    agent.kill()
    shell("umount /mnt; dmsetup remove --noudevsync drive")


def write_to_a_full_disk():
    _find_drive()
    shell(f"mkfs.xfs -qfK {DRIVE}")
    agent = _start_agent(DRIVE, "power")
    for keys in CONVERSATIONS[:7]:
        _write(agent, keys)

    _write(agent, PURGED_KEYS, PURGED)
    shell("sync")
    assert _purge(agent, "purged") == 0

    _write(agent, CONVERSATIONS[7])
    _write(agent, NEW_KEYS, NEW)  # the disk cache is full, so this evicts the oldest conversation's chunks


def power_cut_keeps_chunks_and_purges():
    _find_drive()
    agent = _start_agent(DRIVE, "power")
    assert agent.get(PURGED_KEYS, PURGED) == 0
    assert _chunks_in_file(PURGED_KEYS) == 0

    assert _purge(agent, "new") == 0
    assert _chunks_in_file(NEW_KEYS) == 0

    hits = [agent.get(keys) for keys in CONVERSATIONS[:7]]
    print("hits of the evicted conversation, then of six intact ones:", hits)
    assert hits[1:] == [8] * 6
    assert _disk(agent)["state"] == "used"
