# A third application: reaches both services by name, again and again, and logs what it saw.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: client
  labels: {app: client}
spec:
  replicas: 1
  selector:
    matchLabels: {app: client}
  template:
    metadata:
      labels: {app: client}
    spec:
      containers:
        - name: client
          image: docker.io/library/busybox:1.37
          command:
            - /bin/sh
            - -c
            - |
              # A container's first process ignores the signals that it does not handle.
              trap 'exit 0' TERM
              while true; do
                for service in web-mongo web-redis; do
                  if timeout 3 wget -q -O /dev/null "http://$service/"; then
                    echo "$service: reached by name"
                  else
                    echo "$service: NOT reached"
                  fi
                done
                sleep 5 & wait
              done
