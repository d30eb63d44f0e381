"""A test of slots on Samba. Each simulated host has a connection of its own, so the server decides on the locks."""

from pathlib import Path

from .hosts import LOGS, create_hosts, shell, wait_until
from .slots import check_takeover

EXPORT = Path("/srv/samba")
CONFIGURATION = f"""
[global]
interfaces = lo
bind interfaces only = yes
disable netbios = yes
load printers = no
log file = {LOGS}/smbd.log
log level = 1
[share]
path = {EXPORT}
read only = no
"""


def _mount_share():
    create_hosts()
    Path("/etc/samba/smb.conf").write_text(CONFIGURATION)
    shell(f"""
        ip link set lo up
        modprobe cifs
        mkdir -p /run/samba
        install --directory --owner=h1 {EXPORT}
        printf 'test\\ntest\\n' | smbpasswd -s -a h1
        smbd --daemon
    """)
    wait_until(lambda: ":01BD" in Path("/proc/net/tcp").read_text(), "Samba listens on port 445")
    for host in (1, 2, 3):
        options = f"username=h1,password=test,nosharesock,uid=h{host}"
        shell(f"mkdir /smb{host}; mount -t cifs -o {options} //127.0.0.1/share /smb{host}")


def new_agents_take_over_the_slots_of_killed_ones():
    _mount_share()
    shell("mkdir /smb1/fleet")
    check_takeover("smb", EXPORT / "fleet")
