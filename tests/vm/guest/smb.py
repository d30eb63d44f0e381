"""A test of slots on Samba. Each simulated host has a connection of its own, so the server decides on the locks."""

from pathlib import Path

from .hosts import create_hosts, shell, wait_until
from .slots import check_takeover

EXPORT = Path("/srv/samba")
CONFIGURATION = f"""
[global]
interfaces = lo
bind interfaces only = yes
disable netbios = yes
load printers = no
map to guest = bad user
[share]
path = {EXPORT}
guest ok = yes
read only = no
"""


def _mount_share():
    create_hosts()
    Path("/etc/samba/smb.conf").write_text(CONFIGURATION)
    shell(f"ip link set lo up; modprobe cifs; install --directory --owner=nobody {EXPORT} /run/samba; smbd --daemon")
    wait_until(lambda: ":01BD" in Path("/proc/net/tcp").read_text(), "Samba listens on port 445")
    for host in (1, 2, 3):
        shell(f"mkdir /smb{host}; mount -t cifs -o guest,nosharesock,uid=h{host} //127.0.0.1/share /smb{host}")


def new_agents_take_over_the_slots_of_killed_ones():
    _mount_share()
    shell("mkdir /smb1/fleet")
    check_takeover("smb", EXPORT / "fleet")
