# Without credentials: health checks, and the CA certificate that a joining machine compares with its token.
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
anonymous:
  enabled: true
  conditions:
    - path: /healthz
    - path: /livez
    - path: /readyz
    - path: /api/v1/namespaces/kube-public/configmaps/cluster-info
