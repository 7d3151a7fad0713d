# Scrapes one cluster. Merge this into your Prometheus configuration.
rule_files: [alerts.yml]

scrape_configs:
  - job_name: hovercraft
    scrape_interval: 15s
    authorization:
      # The output of `hovercraft key metrics --cluster cluster.key`.
      credentials_file: hovercraft.token
    static_configs:
      - targets: ["node-1:7409", "node-2:7409", "node-3:7409"]
    # In Kubernetes, use this instead of `static_configs`:
    # dns_sd_configs:
    #   - names: [_metrics._tcp.hovercraft.default.svc.cluster.local]

  # Remove this job if the cluster has no archiver.
  - job_name: hovercraft-archiver
    scrape_interval: 15s
    authorization:
      credentials_file: hovercraft.token
    # The alerts and the dashboard expect the archiver in its cluster's job, with this label.
    relabel_configs:
      - {target_label: job, replacement: hovercraft}
      - {target_label: component, replacement: archiver}
    static_configs:
      - targets: ["archiver:7408"]
    # In Kubernetes, use this instead of `static_configs`:
    # dns_sd_configs:
    #   - names: [_metrics._tcp.hovercraft-archiver.default.svc.cluster.local]
