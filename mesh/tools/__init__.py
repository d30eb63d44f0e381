"""Programs that commands run beside a cluster, or without one."""
