# The name of kube-prometheus-stack's Helm release. Its Prometheus ignores objects without this name in their label `release`.
release: ""

# Whether to scrape each server's Ingress proxy. It is off by default, because these targets are down until the
# IngressClass has the annotation ingress.isopod.local/metrics-clients. See README.md.
scrapeIngress: false
