# Alerts for Prometheus; docs/monitoring.md says what to do. The job that scrapes the nodes is called kvmesh.
# If it scrapes several meshes, their targets must differ in the label namespace or mesh.
groups:
  - name: kvmesh
    rules:
      - alert: KvmeshNodeDown
        expr: up{job="kvmesh"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"

      # The causes that are left out have alerts of their own.
      - alert: KvmeshProblem
        expr: >
          max by (job, namespace, mesh, cause) (kvmesh_alerting_problems{
          cause!~"join_refused|node_failed|udp_blocked|engines_differ|no_engines",
          cause!~"routing_degraded|disk_fault|index_full|rdma_off"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Nodes have the problem {{ $labels.cause }}: see kvmesh doctor"

      - alert: KvmeshRestarts
        expr: changes(kvmesh_start_time_seconds[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in an hour"

      # An agent that has left, and still writes to its disks, has no kvmesh_nodes.
      - alert: KvmeshSplit
        expr: >
          kvmesh_nodes{state="alive"}
          < on (job, namespace, mesh) group_left () count by (job, namespace, mesh) (kvmesh_nodes{state="alive"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees only {{ $value }} nodes"

      - alert: KvmeshJoinRefused
        expr: kvmesh_join_refused > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The cluster refuses {{ $labels.instance }}: its key or label differs"

      - alert: KvmeshConnectionsRefused
        expr: rate(kvmesh_refused_connections_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections: {{ $labels.reason }}"

      # A host whose engines were scaled down counts after a day.
      - alert: KvmeshNoEngine
        expr: kvmesh_clients == 0 and max_over_time(kvmesh_clients[1d]) == 0 unless kvmesh_cache_node_info
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "No engine is connected to {{ $labels.instance }}"

      - alert: KvmeshGossipWithoutUdp
        expr: increase(kvmesh_gossip_tcp_fallbacks_total[10m]) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Peers of {{ $labels.instance }} answer gossip only over TCP: open the gossip port for UDP"

      - alert: KvmeshRdmaFallback
        expr: >
          sum by (namespace, mesh, instance) (rate(kvmesh_backend_received_bytes_total{backend="zmq"}[5m]))
          > 0.1 * sum by (namespace, mesh, instance) (rate(kvmesh_backend_received_bytes_total{backend!="shm"}[5m]))
          unless on (instance) kvmesh_rdma_state{state=~"encrypted|no_device|no_nic|disabled|tcp"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reads over TCP instead of RDMA: see kvmesh doctor"

      - alert: KvmeshEnginesDiffer
        expr: max by (job, namespace, mesh) (kvmesh_alerting_problems{cause="engines_differ"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Engines of one model cannot reuse each other's KV cache: see kvmesh doctor"

      - alert: KvmeshMapFull
        expr: rate(kvmesh_map_refused_chunks_total[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster index of {{ $labels.instance }} is full"

      - alert: KvmeshChunksDamaged
        expr: increase(kvmesh_store_chunks_total{event="corrupt"}[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Corrupt chunks in the host memory cache of {{ $labels.instance }}"

      - alert: KvmeshDiskUnusable
        expr: kvmesh_disks{state=~"out_of_use|hangs|read_only|waits"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.instance }} takes no chunks: {{ $labels.state }}"

      - alert: KvmeshHostBusy
        expr: kvmesh_gossip_health > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} is slow in gossip probes: the host may be overloaded"

      - alert: KvmeshRouterNoEngine
        expr: sum without (state) (kvmesh_router_engines{state=~"up|asleep"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The router {{ $labels.instance }} has no engine that works"

      # A retired model counts only while clients still request it.
      - alert: KvmeshModelUnavailable
        expr: >
          kvmesh_router_unavailable_models > 0
          and on (instance) rate(kvmesh_router_requests_total{node="", status="503"}[5m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A model has lost all its engines at the router {{ $labels.instance }}: see kvmesh nodes"

      - alert: KvmeshEngineSuspect
        expr: kvmesh_router_engines{state="suspect"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An engine behind {{ $labels.instance }} fails its requests or has stalled: see the router's log"

      - alert: KvmeshRouterErrors
        expr: >
          sum by (namespace, mesh, instance) (rate(kvmesh_router_requests_total{status=~"5.."}[5m]))
          > 0.05 * sum by (namespace, mesh, instance) (rate(kvmesh_router_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the requests to the router {{ $labels.instance }} fail"

      - alert: KvmeshRouterBlind
        expr: >
          sum by (namespace, mesh, instance, reason) (rate(kvmesh_router_fallbacks_total{reason!~"no_text|stored_response"}[15m]))
          > on (instance) group_left ()
          0.2 * sum by (namespace, mesh, instance) (rate(kvmesh_router_decisions_total[15m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The router {{ $labels.instance }} routes many prompts without their cache: {{ $labels.reason }}"

      - alert: KvmeshRouterMispredicts
        expr: >
          sum by (namespace, mesh, instance, outcome) (rate(kvmesh_router_checks_total{outcome=~"mispredicted|unreported"}[15m]))
          > on (instance) group_left ()
          0.25 * sum by (namespace, mesh, instance) (rate(kvmesh_router_checks_total[15m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The router {{ $labels.instance }} has many {{ $labels.outcome }} prompts: see kvmesh top"
