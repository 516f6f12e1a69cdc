apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $ADDRESS}
nodeRegistration: {name: node-1, taints: [], criSocket: "unix:///run/containerd/containerd.sock"}
patches: {directory: /etc/kubernetes/patches}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $KUBERNETES_VERSION
networking: {podSubnet: 10.244.0.0/16, serviceSubnet: 10.96.0.0/16}
etcd: {local: {imageTag: "$ETCD_VERSION"}}
# A component exits if it loses its lease on a busy machine, and nothing would restart it.
controllerManager:
  extraArgs:
    - {name: leader-elect-lease-duration, value: 150s}
    - {name: leader-elect-renew-deadline, value: 120s}
    - {name: feature-gates, value: "$MANAGER_GATES"}
scheduler:
  extraArgs:
    - {name: leader-elect-lease-duration, value: 150s}
    - {name: leader-elect-renew-deadline, value: 120s}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: "$PROXY_MODE"
# This limit belongs to the real machine.
conntrack: {maxPerCore: 0}
