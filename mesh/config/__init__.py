"""The settings of nodes and commands: their defaults, the TOML file, addresses and the user's key."""
