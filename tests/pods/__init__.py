"""The Helm chart on real kubelets under QEMU: ``make test-pods``."""
