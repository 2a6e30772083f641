# Three nodes that require TLS. Create the secret aegis-tls first: see docs/how-to/deploy.md.
apiVersion: v1
kind: Service
metadata:
  name: aegis
  labels: &labels
    app.kubernetes.io/name: aegis
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: clients, port: 7480}
    - {name: peers, port: 7481}
    - {name: https, port: 7482}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: aegis
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: aegis
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: aegis
spec:
  serviceName: aegis
  replicas: 3
  # The default starts no pod while a lower one isn't ready, and readiness needs a majority.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and stops a pod although a lower one is down. Run roll.sh instead.
  updateStrategy:
    type: OnDelete
    # Removes the default from an existing StatefulSet.
    rollingUpdate: null
  minReadySeconds: 10
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: aegis
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      # Services would add variables named AEGIS_*, which aegis takes for its own.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Gives the node access to its volume and its key.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          # With fewer hosts, a pod stays pending, so that no host has a majority. Remove this to try it on one host.
          minDomains: 3
          # A host that takes no pods, such as a control plane, would otherwise limit the others to one each.
          nodeTaintsPolicy: Honor
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: *labels}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      containers:
        - name: aegis
          image: aegis-replication:local
          # The first three pods bootstrap the cluster, and later ones join it. So does a pod that is listed in REJOIN.
          command:
            - sh
            - -c
            - |
              case " $REJOIN " in *" $POD "*) exec aegis node start --join "$AEGIS_ENDPOINTS" ;; esac
              case "$POD" in aegis-[012]) exec aegis node start --peers "$PEERS" ;; esac
              exec aegis node start --join "$AEGIS_ENDPOINTS"
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: aegis.$(NAMESPACE).svc
            - name: PEERS
              value: aegis-0=aegis-0.$(DOMAIN):7481,aegis-1=aegis-1.$(DOMAIN):7481,aegis-2=aegis-2.$(DOMAIN):7481
            - name: REJOIN
              valueFrom: {configMapKeyRef: {name: aegis-rejoin, key: pods, optional: true}}
            - {name: AEGIS_CLUSTER__NODE_ID, value: $(POD)}
            - {name: AEGIS_NODE__LISTEN, value: "0.0.0.0:7480"}
            - {name: AEGIS_NODE__PEER_LISTEN, value: "0.0.0.0:7481"}
            - {name: AEGIS_NODE__HTTP, value: "0.0.0.0:7482"}
            - {name: AEGIS_NODE__PEER_ADVERTISE, value: "$(POD).$(DOMAIN):7481"}
            - {name: AEGIS_NODE__TLS_CERT, value: /etc/aegis/tls/$(POD).crt}
            - {name: AEGIS_NODE__LOG_FORMAT, value: json}
            # The replicas of a shard are spread over hosts.
            - name: AEGIS_NODE__HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # For commands that run in the pod, such as: kubectl exec aegis-0 -- aegis status
            - name: AEGIS_ENDPOINTS
              value: aegis-0.$(DOMAIN):7480,aegis-1.$(DOMAIN):7480,aegis-2.$(DOMAIN):7480
            - {name: AEGIS_TLS_CERT, value: $(AEGIS_NODE__TLS_CERT)}
            # For backups that pass through a pipe. With an emptyDir, kubectl drain would refuse to evict the pod.
            - {name: TMPDIR, value: /var/lib/aegis}
          ports:
            - {name: clients, containerPort: 7480}
            - {name: peers, containerPort: 7481}
            - {name: https, containerPort: 7482}
          # The probes need no certificate. /livez answers while the node loads its state.
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          # No CPU limit: throttling delays heartbeats, and causes elections.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/aegis}
            - {name: tls, mountPath: /etc/aegis/tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: aegis-tls
            # A key with the default mode, 0644, is refused.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
