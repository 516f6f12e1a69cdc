apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
  - {apiGroups: [""], resources: [nodes, pods, services, endpoints], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
  - {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus}
data:
  prometheus.yaml: |
    global: {scrape_interval: 5s, evaluation_interval: 5s}
    rule_files: [/rules/rules.yaml]
    scrape_configs:
      - job_name: services
        tls_config: &tls {insecure_skip_verify: true}
        authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        kubernetes_sd_configs: [{role: endpoints}]
        relabel_configs:
          - {action: keep, source_labels: [__meta_kubernetes_service_name], regex: "scrape-.*|kubernetes"}
          - {source_labels: [__meta_kubernetes_service_name], regex: "(?:scrape-)?(.*)", target_label: job}
          - {source_labels: [__meta_kubernetes_endpoint_port_name], target_label: __scheme__}
      - job_name: kubelet
        scheme: https
        tls_config: *tls
        authorization: *token
        kubernetes_sd_configs: [{role: node}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus}
spec:
  serviceAccountName: prometheus
  nodeName: node-1
  containers:
    - name: prometheus
      # The program needs glibc's loader, which this image has.
      image: isopod.local/examples/busybox:1
      command: [/program/usr/local/bin/prometheus, --config.file=/config/prometheus.yaml, --storage.tsdb.path=/data]
      ports: [{containerPort: 9090, hostPort: 9090}]
      volumeMounts:
        - {name: program, mountPath: /program}
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /config}
        - {name: rules, mountPath: /rules}
  volumes:
    - {name: program, image: {reference: "prometheus:latest", pullPolicy: Never}}
    - {name: data, emptyDir: {}}
    - {name: config, configMap: {name: prometheus}}
    - {name: rules, configMap: {name: rules}}
