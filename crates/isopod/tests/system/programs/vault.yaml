apiVersion: v1
kind: ServiceAccount
metadata: {name: vault}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: vault-reviews-tokens}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
subjects: [{kind: ServiceAccount, name: vault, namespace: vault}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: vault}
rules: [{apiGroups: [""], resources: [pods], verbs: [get, update, patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: vault}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: vault}
subjects: [{kind: ServiceAccount, name: vault, namespace: vault}]
---
# A sealed Vault is not ready, and is unsealed through this Service.
apiVersion: v1
kind: Service
metadata: {name: vault}
spec:
  publishNotReadyAddresses: true
  selector: {app: vault}
  ports: [{name: http, port: 8200}]
---
apiVersion: v1
kind: Service
metadata: {name: vault-active}
spec:
  selector: {app: vault, vault-active: "true"}
  ports: [{name: http, port: 8200}]
---
# With one member, this Service is rightly empty.
apiVersion: v1
kind: Service
metadata: {name: vault-standby}
spec:
  selector: {app: vault, vault-active: "false"}
  ports: [{name: http, port: 8200}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: vault}
data:
  vault.hcl: |
    disable_mlock = true
    api_addr      = "http://vault:8200"
    cluster_addr  = "https://127.0.0.1:8201"

    listener "tcp" {
      address     = "0.0.0.0:8200"
      tls_disable = true
    }
    storage "raft" {
      path                   = "/data"
      performance_multiplier = 1
    }
    service_registration "kubernetes" {}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: vault}
spec:
  selector: {matchLabels: {app: vault}}
  template:
    metadata: {labels: {app: vault}}
    spec:
      serviceAccountName: vault
      containers:
        - name: vault
          image: registry.test/vault:stable
          command: [vault, server, -config=/config/vault.hcl]
          env:
            - {name: VAULT_K8S_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: VAULT_K8S_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          ports: [{containerPort: 8200}]
          readinessProbe: {httpGet: {path: /v1/sys/health, port: 8200}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: vault}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
