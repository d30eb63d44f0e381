#!/bin/bash
# The first process of a Kubernetes node under QEMU. The kernel's command line sets NODE to its number, 1 or 2.
export PATH=/usr/sbin:/usr/bin
exec > "/share/node$NODE.log" 2>&1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t tmpfs run /run
mount --mkdir -t devpts pts /dev/pts
mount --mkdir -t tmpfs shm /dev/shm
mount -t cgroup2 cgroup /sys/fs/cgroup
mount --mkdir /dev/vdb /var/lib/containerd
mount --make-rshared /
modprobe -a virtio_net virtio_rng overlay veth br_netfilter nf_conntrack

other=$((3 - NODE))
busybox hostname "node$NODE"
printf '%032d\n' "$NODE" > /etc/machine-id
ip link set lo up
ip link set eth0 up
ip address add "10.77.0.1$NODE/24" dev eth0
ip route add "10.78.$other.0/24" via "10.77.0.1$other"
sysctl -qw net.ipv4.ip_forward=1

[ "$NODE" != 2 ] || bash /share/nfs_server.sh
# A local volume for a claim.
mkdir /mnt/volume

mkdir -p /etc/cni/net.d
cat > /etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "dataDir": "/run/cni", "subnet": "10.78.$NODE.0/24"}}]}
END
cat > /etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d"}
END
cat > /etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
makeIPTablesUtilChains: false
runtimeRequestTimeout: 10m
evictionHard: {memory.available: 10Mi}
END

containerd > "/share/containerd$NODE.log" 2>&1 &
kube-proxy --kubeconfig /share/kubeconfig --conntrack-max-per-core 0 --iptables-min-sync-period 5s \
  --iptables-sync-period 10m > "/share/kube-proxy$NODE.log" 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done

kubelet --config /etc/kubelet.yaml --kubeconfig /share/kubeconfig --node-ip "10.77.0.1$NODE" \
  --housekeeping-interval 60s --node-labels nvidia.com/gpu.present=true > "/share/kubelet$NODE.log" 2>&1
