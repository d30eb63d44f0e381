"""The endpoint picker, which tells a Kubernetes gateway where to send each request."""
