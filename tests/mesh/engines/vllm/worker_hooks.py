"""The hooks that a vLLM worker calls on its KV connector around each forward pass. Does not import vLLM."""


def before_forward(connector, metadata):
    connector.handle_preemptions(metadata)
    connector.bind_connector_metadata(metadata)  # kvmesh starts its transfers here


def after_forward(connector, finished_request_ids):
    """Call the connector hooks that follow a forward pass. Returns the fields of vLLM's `KVConnectorOutput`."""
    connector.start_load_kv(None)
    connector.wait_for_save()

    transfers = connector.get_transfer_results(finished_request_ids)
    output = {
        "finished_sending": transfers.finished_sending or None,
        "finished_recving": transfers.finished_recving or None,
        "failed_recving": transfers.failed_recving,
        "invalid_block_ids": connector.get_block_ids_with_load_errors(),
        "kv_connector_worker_meta": connector.build_connector_worker_meta(),
        "kv_connector_stats": connector.get_kv_connector_stats(),
    }
    connector.clear_connector_metadata()
    return output
