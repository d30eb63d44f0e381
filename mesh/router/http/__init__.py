"""HTTP between clients, the router and engines: headers, connections, errors, responses."""
