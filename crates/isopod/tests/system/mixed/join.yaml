apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken:
    apiServerEndpoint: $ADDRESS:6443
    token: $TOKEN
    caCertHashes: ["sha256:$CA_HASH"]
nodeRegistration: {name: node-2, criSocket: "unix:///run/containerd/containerd.sock"}
patches: {directory: /etc/kubernetes/patches}
