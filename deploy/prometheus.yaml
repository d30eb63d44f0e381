# Scrapes all kvmesh nodes, and evaluates alerts.yaml beside this file. `kvmesh keygen --token cluster.key` prints
# the bearer token for the file kvmesh-token.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: kvmesh
    authorization: {credentials_file: kvmesh-token}
    # With deploy/kubernetes.yaml. Elsewhere: static_configs: [{targets: ["node1:7952", "node2:7952"]}]
    dns_sd_configs: [{names: [kvmesh.default.svc.cluster.local], type: A, port: 7952}]
