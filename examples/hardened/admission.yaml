apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: PodSecurity
    configuration:
      apiVersion: pod-security.admission.config.k8s.io/v1
      kind: PodSecurityConfiguration
      # A namespace's own pod-security.kubernetes.io labels take precedence.
      defaults: {enforce: restricted, audit: restricted, warn: restricted}
      exemptions:
        namespaces: [kube-system]
  - name: EventRateLimit
    configuration:
      apiVersion: eventratelimit.admission.k8s.io/v1alpha1
      kind: Configuration
      limits:
        - {type: Namespace, qps: 50, burst: 500}
        - {type: User, qps: 50, burst: 500}
