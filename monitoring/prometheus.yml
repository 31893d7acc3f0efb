# Example configuration. In this folder, run `posting-engine targets targets.json` and then
# `prometheus --config.file=prometheus.yml`.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: posting-engine
    file_sd_configs:
      - files: [targets.json]
    relabel_configs:
      - {source_labels: [gateway], regex: .+, action: drop}
    # A secure cluster requires a client certificate signed by its certificate authority:
    # tls_config: {ca_file: ca.crt, cert_file: prometheus.crt, key_file: prometheus.key}
  # The gateways from `targets --gateway` have their own job, because they take a token instead of a certificate.
  - job_name: posting-engine-gateways
    file_sd_configs:
      - files: [targets.json]
    relabel_configs:
      - {source_labels: [gateway], regex: .+, action: keep}
    # A secure cluster requires a token with any role. Prometheus rereads the file, so renew the token there.
    # authorization: {credentials_file: prometheus.token}
    # tls_config: {ca_file: gateway-ca.crt}
