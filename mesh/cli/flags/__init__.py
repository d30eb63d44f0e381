"""The flags that several commands share, and their values from the TOML file."""
