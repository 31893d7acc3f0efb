# Scrapes the routers of deploy/kubernetes, whose pods have no fixed addresses that `posting-engine targets` could list.
# Add this file to `scrape_config_files` in prometheus.yml, and replace the cluster id with your own.
scrape_configs:
  - job_name: posting-engine-routers
    dns_sd_configs:
      - {names: [routers.posting-engine.svc.cluster.local], type: A, port: 7400, refresh_interval: 5s}
    relabel_configs:
      - {target_label: job, replacement: posting-engine}
      - {target_label: cluster, replacement: "YOUR_CLUSTER_ID"}
      - {target_label: router, source_labels: [__address__]}
    # Create the certificate with `certificates.sh FOLDER --client prometheus`.
    scheme: https
    tls_config: {ca_file: ca.pem, cert_file: client-prometheus.pem, key_file: client-prometheus.key, server_name: posting-engine}
