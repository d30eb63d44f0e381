"""Tests on a real kernel in a virtual machine: ``make test-vm``."""
