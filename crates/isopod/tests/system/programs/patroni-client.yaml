# It writes all the time, so that files from different instants do not fit together. The test's queries run in it too.
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: registry.test/patroni:stable
      command:
        - sh
        - -c
        - |
          while sleep 0.3; do
            psql -q 'postgresql://postgres:secret@patroni.patroni?connect_timeout=2' -c 'insert into rows values (0)'
          done
