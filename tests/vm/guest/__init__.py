"""Test code that runs as root inside the virtual machine, where neither pytest nor torch is installed."""
