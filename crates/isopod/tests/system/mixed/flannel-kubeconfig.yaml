apiVersion: v1
kind: Config
current-context: flannel
contexts: [{name: flannel, context: {cluster: cluster, user: flannel}}]
clusters:
  - name: cluster
    cluster: {server: "https://$ADDRESS:6443", certificate-authority: /etc/kubernetes/pki/ca.crt}
users: [{name: flannel, user: {token: $TOKEN}}]
