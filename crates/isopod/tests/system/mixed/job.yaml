apiVersion: batch/v1
kind: Job
metadata: {name: visitor}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: visitor
          image: isopod.local/examples/busybox:1
          # A cluster of kubeadm has no DNS without CoreDNS's image.
          command: [wget, -q, -O-, "http://$(WEB_SERVICE_HOST)/"]
