# The Services by which monitoring stacks look for the control plane, kube-proxy and cluster DNS.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Service
    metadata: {name: scrape-scheduler}
    spec: {clusterIP: None, selector: {component: kube-scheduler}, ports: [{name: https, port: 10259}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: scrape-controllers}
    spec: {clusterIP: None, selector: {component: kube-controller-manager}, ports: [{name: https, port: 10257}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: scrape-store}
    spec: {clusterIP: None, selector: {component: etcd}, ports: [{name: http, port: 2381}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: scrape-proxy}
    spec: {clusterIP: None, selector: {k8s-app: kube-proxy}, ports: [{name: http, port: 10249}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: scrape-dns}
    spec: {clusterIP: None, selector: {k8s-app: kube-dns}, ports: [{name: http, port: 9153}]}
