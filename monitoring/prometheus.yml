# Example configuration. In this folder, run `posting-engine targets targets.json` and then
# `prometheus --config.file=prometheus.yml`.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: posting-engine
    file_sd_configs:
      - files: [targets.json]
    # A secure cluster requires a client certificate signed by its certificate authority:
    # tls_config: {ca_file: ca.crt, cert_file: prometheus.crt, key_file: prometheus.key}
