# promtool test rules: which alerts fire after what.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: all is well
    interval: 1m
    input_series:
      - {series: 'up{job="kvmesh", instance="a"}', values: 1x180}
      - {series: 'up{job="kvmesh", instance="b"}', values: 1x180}
      - {series: 'kvmesh_nodes{job="kvmesh", instance="a", state="alive"}', values: 2x180}
      - {series: 'kvmesh_nodes{job="kvmesh", instance="b", state="alive"}', values: 2x180}
      - {series: 'kvmesh_start_time_seconds{job="kvmesh", instance="a"}', values: 5x60 9x120} # an upgrade
      - {series: 'kvmesh_found_chunks_total{job="kvmesh", instance="a", source="local"}', values: 0+90x180}
      - {series: 'kvmesh_missed_chunks_total{job="kvmesh", instance="a", reason="absent"}', values: 0+90x180}
      - {series: 'kvmesh_missed_chunks_total{job="kvmesh", instance="a", reason="evicted"}', values: 0+10x180}
      - {series: 'kvmesh_missed_chunks_total{job="kvmesh", instance="a", reason="other_namespace"}', values: 0x180}
      - {series: 'kvmesh_refused_connections_total{job="kvmesh", instance="a", reason="no_key"}', values: 0x60 1x120}
      - {series: 'kvmesh_clients{job="kvmesh", instance="a"}', values: 2x60 0x120} # scaled down
      - {series: 'kvmesh_clients{job="kvmesh", instance="b"}', values: 0x180}
      - {series: 'kvmesh_cache_node_info{job="kvmesh", instance="b"}', values: 1x180}
      - {series: 'kvmesh_map_refused_chunks_total{job="kvmesh", instance="a"}', values: 0x180}
      - {series: 'kvmesh_store_chunks_total{job="kvmesh", instance="a", event="corrupt"}', values: 0x180}
      - {series: 'kvmesh_gossip_health{job="kvmesh", instance="a"}', values: 0x60 2x5 0x115}
    promql_expr_test:
      - {expr: 'max_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 3h, exp_samples: []}

  - name: a node is gone, and another one is cut off
    interval: 1m
    input_series:
      - {series: 'up{job="kvmesh", instance="a"}', values: 1x20}
      - {series: 'up{job="kvmesh", instance="b"}', values: 1x20}
      - {series: 'up{job="kvmesh", instance="c"}', values: 0x20}
      - {series: 'kvmesh_nodes{job="kvmesh", instance="a", state="alive"}', values: 2x20}
      - {series: 'kvmesh_nodes{job="kvmesh", instance="b", state="alive"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvmeshNodeDown", instance="c"}', value: 1}
          - {labels: '{alertname="KvmeshSplit", instance="b"}', value: 1}

  - name: three healthy meshes, in one of which an agent has left and writes to its disk
    interval: 1m
    input_series:
      - {series: 'up{job="kvmesh", namespace="prod", mesh="one", instance="a"}', values: 1x20}
      - {series: 'up{job="kvmesh", namespace="prod", mesh="one", instance="leaving"}', values: 1x20}
      - {series: 'up{job="kvmesh", namespace="prod", mesh="two", instance="b"}', values: 1x20}
      - {series: 'up{job="kvmesh", namespace="test", mesh="one", instance="c"}', values: 1x20}
      - {series: 'kvmesh_nodes{job="kvmesh", namespace="prod", mesh="one", instance="a", state="alive"}', values: 1x20}
      - {series: 'kvmesh_nodes{job="kvmesh", namespace="prod", mesh="two", instance="b", state="alive"}', values: 1x20}
      - {series: 'kvmesh_nodes{job="kvmesh", namespace="test", mesh="one", instance="c", state="alive"}', values: 1x20}
    promql_expr_test:
      - {expr: 'max_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: []}

  - name: reads fall back from RDMA to TCP
    interval: 1m
    input_series:
      - {series: 'kvmesh_rdma_state{instance="works", state="ready"}', values: 1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="works", backend="zmq"}', values: 0+1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="works", backend="nixl"}', values: 0+99x60}
      - {series: 'kvmesh_rdma_state{instance="blip", state="ready"}', values: 1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="blip", backend="zmq"}', values: 0x20 5000x40}
      - {series: 'kvmesh_backend_received_bytes_total{instance="blip", backend="nixl"}', values: 0+99x60}
      - {series: 'kvmesh_rdma_state{instance="plain", state="no_nic"}', values: 1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="plain", backend="zmq"}', values: 0+99x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="plain", backend="nixl"}', values: 0x60}
      - {series: 'kvmesh_rdma_state{instance="link", state="ready"}', values: 1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="link", backend="zmq"}', values: 0+20x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="link", backend="nixl"}', values: 0+80x60}
      - {series: 'kvmesh_rdma_state{instance="limit", state="memlock"}', values: 1x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="limit", backend="zmq"}', values: 0+99x60}
      - {series: 'kvmesh_backend_received_bytes_total{instance="limit", backend="nixl"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="KvmeshRdmaFallback", instance="link"}', value: 1}
          - {labels: '{alertname="KvmeshRdmaFallback", instance="limit"}', value: 1}

  - name: everything else
    interval: 1m
    input_series:
      - {series: 'kvmesh_start_time_seconds{job="kvmesh", instance="a"}', values: 0+1x180}
      - {series: 'kvmesh_found_chunks_total{job="kvmesh", instance="a", source="local"}', values: 0+60x180}
      - {series: 'kvmesh_missed_chunks_total{job="kvmesh", instance="a", reason="evicted"}', values: 0+30x180}
      - {series: 'kvmesh_alerting_problems{job="kvmesh", instance="a", cause="engines_differ"}', values: 1x180}
      - {series: 'kvmesh_refused_connections_total{job="kvmesh", instance="a", reason="wrong_key"}', values: 0+1x180}
      - {series: 'kvmesh_clients{job="kvmesh", instance="a"}', values: 0x180}
      - {series: 'kvmesh_map_refused_chunks_total{job="kvmesh", instance="a"}', values: 0+1x180}
      - {series: 'kvmesh_store_chunks_total{job="kvmesh", instance="a", event="corrupt"}', values: 0x60 1x120}
      - {series: 'kvmesh_gossip_health{job="kvmesh", instance="a"}', values: 2x180}
      - {series: 'kvmesh_join_refused{job="kvmesh", instance="a"}', values: 1x180}
      - {series: 'kvmesh_disks{job="kvmesh", instance="a", state="out_of_use"}', values: 0x60 1x120}
      - {series: 'kvmesh_router_engines{job="kvmesh", instance="r", state="up"}', values: 0x180}
      - {series: 'kvmesh_router_requests_total{job="kvmesh", instance="r", status="503"}', values: 0+6x180}
      - {series: 'kvmesh_router_requests_total{job="kvmesh", instance="r", status="200"}', values: 0+60x180}
      - {series: 'kvmesh_router_decisions_total{job="kvmesh", instance="r", reason="load_only"}', values: 0+60x180}
      - {series: 'kvmesh_router_fallbacks_total{job="kvmesh", instance="r", reason="no_agent"}', values: 0+30x180}
      - {series: 'kvmesh_router_fallbacks_total{job="kvmesh", instance="r", reason="no_text"}', values: 0+30x180}
      - {series: 'kvmesh_router_checks_total{job="kvmesh", instance="r", outcome="confirmed"}', values: 0+30x180}
      - {series: 'kvmesh_router_checks_total{job="kvmesh", instance="r", outcome="mispredicted"}', values: 0+30x180}
      - {series: 'kvmesh_router_engines{job="kvmesh", instance="r", state="suspect"}', values: 1x180}
      - {series: 'kvmesh_router_unavailable_models{job="kvmesh", instance="r"}', values: 1x180}
      - {series: 'kvmesh_gossip_tcp_fallbacks_total{job="kvmesh", instance="r"}', values: 0+30x180}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="KvmeshEngineSuspect"}', value: 1}
          - {labels: '{alertname="KvmeshGossipWithoutUdp"}', value: 1}
          - {labels: '{alertname="KvmeshRouterMispredicts"}', value: 1}
          - {labels: '{alertname="KvmeshRestarts"}', value: 1}
          - {labels: '{alertname="KvmeshConnectionsRefused"}', value: 1}
          - {labels: '{alertname="KvmeshNoEngine"}', value: 1}
          - {labels: '{alertname="KvmeshEnginesDiffer"}', value: 1}
          - {labels: '{alertname="KvmeshMapFull"}', value: 1}
          - {labels: '{alertname="KvmeshChunksDamaged"}', value: 1}
          - {labels: '{alertname="KvmeshJoinRefused"}', value: 1}
          - {labels: '{alertname="KvmeshDiskUnusable"}', value: 1}
          - {labels: '{alertname="KvmeshHostBusy"}', value: 1}
          - {labels: '{alertname="KvmeshRouterNoEngine"}', value: 1}
          - {labels: '{alertname="KvmeshModelUnavailable"}', value: 1}
          - {labels: '{alertname="KvmeshRouterErrors"}', value: 1}
          - {labels: '{alertname="KvmeshRouterBlind"}', value: 1}

  - name: a lasting problem fires once for the cluster, and a passing one does not
    interval: 1m
    input_series:
      - {series: 'kvmesh_alerting_problems{job="kvmesh", instance="a", cause="no_engine_url"}', values: 1x60}
      - {series: 'kvmesh_alerting_problems{job="kvmesh", instance="b", cause="no_engine_url"}', values: 1x60}
      - {series: 'kvmesh_alerting_problems{job="kvmesh", instance="a", cause="engines_differ"}', values: 2x60}
      - {series: 'kvmesh_alerting_problems{job="kvmesh", instance="a", cause="engine_down"}', values: 0x50 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="KvmeshProblem"}', value: 1}
          - {labels: '{alertname="KvmeshEnginesDiffer"}', value: 1}
