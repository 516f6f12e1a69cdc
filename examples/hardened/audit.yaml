apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: None
    nonResourceURLs: [/healthz*, /livez*, /readyz*]
  # Heartbeats.
  - level: None
    verbs: [get, update]
    userGroups: [system:nodes]
    resources: [{group: coordination.k8s.io, resources: [leases]}]
  # What was granted, and to whom.
  - level: Request
    verbs: [create, update, patch]
    resources: [{group: rbac.authorization.k8s.io}]
  # Other bodies may contain secrets.
  - level: Metadata
