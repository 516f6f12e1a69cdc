apiVersion: v1
kind: ServiceAccount
metadata: {name: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: shop}
spec:
  serviceAccountName: shop
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "registry.test/vault:stable", command: [sleep, infinity]}]
---
apiVersion: v1
kind: Pod
metadata: {name: stranger}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "registry.test/vault:stable", command: [sleep, infinity]}]
