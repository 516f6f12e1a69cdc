# A server that follows the CIS Kubernetes benchmark; docs/reference/cis-benchmark.md lists the items and the exceptions.
# Install this file as /etc/isopod/config.yaml.d/zz-hardened.yaml, and the others in /etc/isopod, with mode 0600.
# It is then read last, and each + adds to your own list. An agent needs only kubelet-arg.
secrets-encryption: true
authentication-config: /etc/isopod/authentication.yaml
audit-policy-file: /etc/isopod/audit.yaml
audit-log-path: /var/log/isopod/audit.log
kube-apiserver-arg+:
  - enable-admission-plugins=NodeRestriction,AlwaysPullImages,DenyServiceExternalIPs,EventRateLimit
  - admission-control-config-file=/etc/isopod/admission.yaml
  - audit-log-maxage=30
  - audit-log-maxbackup=10
  - audit-log-maxsize=100
  - service-account-extend-token-expiration=false
kube-controller-manager-arg+:
  - terminated-pod-gc-threshold=1000
kubelet-arg+:
  - pod-max-pids=4096
  - seccomp-default=true
