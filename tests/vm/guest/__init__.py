"""The code that runs inside the guest, as root. It has the slim install, so neither pytest nor torch."""
