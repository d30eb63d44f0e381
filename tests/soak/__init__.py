"""The soak test: real agents under random load and faults, followed by checks for leaks and corruption."""
