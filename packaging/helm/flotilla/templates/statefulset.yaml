{{- include "flotilla.checkSecurity" . }}
{{- include "flotilla.checkStorage" . }}
{{- $name := include "flotilla.name" . }}
{{- /* A retired peer exits with 4, so any other that runs still belongs to the cluster. */}}
{{- range $number := untilStep (int .Values.replicas) 9 1 }}
{{- $pod := printf "%s-%d" $name $number }}
{{- $status := dig "status" dict (lookup "v1" "Pod" $.Release.Namespace $pod) }}
{{- range concat ($status.conditions | default list) ($status.containerStatuses | default list) }}
{{- $isReady := and (eq .type "Ready") (eq .status "True") }}
{{- $isRetired := eq 4 (int (dig "lastState" "terminated" "exitCode" 0 .)) }}
{{- if or $isReady (and (hasKey (.state | default dict) "running") (not $isRetired)) }}
{{- fail (printf "the peer %s is still in use: before you lower replicas, run `kubectl --namespace %s exec %s-0 -- kv store retire %s.%s:7110`" $pod $.Release.Namespace $name $pod (include "flotilla.domain" $)) }}
{{- end }}
{{- end }}
{{- end }}
{{- $wait := int64 (include "flotilla.stopWait" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # A new cluster starts only when all peers are running.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds | int }}
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "flotilla.labels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ sha256sum .Values.settings | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      # The hook's wait, the time for its last check, and 30 s for the stop itself.
      terminationGracePeriodSeconds: {{ add $wait 50 }}
      {{- with $mode := include "flotilla.recoveryMode" . }}
      {{- $survivor := required "set recovery.survivor to the name of a surviving pod" $.Values.recovery.survivor }}
      initContainers:
        - name: recover
          {{- include "flotilla.peer" $ | nindent 10 }}
          command:
            - sh
            - -ec
            {{- if eq $mode "dry-run" }}
            # It always succeeds, so the peer starts. It leaves recovery.name unused.
            - |
              [ "$POD_NAME" = {{ quote $survivor }} ] || exit 0
              kvserver recover-cluster --dry-run "$@" || echo "the dry run failed with exit code $?: the peer starts as usual"
            {{- else }}
            # The file keeps a value that nobody has removed from starting another recovery.
            - |
              finished=/data/recovery-{{ $.Values.recovery.name }}
              if [ "$POD_NAME" = {{ quote $survivor }} ] && [ -d /data/store ] && [ ! -e "$finished" ]; then
                kvserver recover-cluster --yes "$@"
              fi
              : >"$finished"
            {{- end }}
            - recover
            {{- with include "flotilla.lostStores" $ }}
            - {{ printf "--lost-stores=%s" . | quote }}
            {{- end }}
            {{- if or (eq $mode "recover") $.Values.recovery.lostStores }}
            # Without this flag, an image of version 0.5 would also give up other stores.
            - --only-named
            {{- end }}
            {{- range without ($.Values.recovery.flags | default list) "--dry-run" }}
            - {{ quote . }}
            {{- end }}
      {{- end }}
      containers:
        - name: store
          {{- include "flotilla.peer" . | nindent 10 }}
          command: [kvserver, run]
          ports:
            - {name: store, containerPort: 7110}
            - {name: placement, containerPort: 7111}
            {{- if .Values.rocketmq.enabled }}
            - {name: rocketmq, containerPort: 9876}
            {{- end }}
            {{- if .Values.oxia.enabled }}
            - {name: oxia, containerPort: 6648}
            {{- end }}
          # Both paths answer without TLS, and /livez answers from the start of the process.
          livenessProbe:
            httpGet: {path: /livez, port: store}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # The hook must not delay the restart of a process that hangs.
            terminationGracePeriodSeconds: 30
          readinessProbe:
            # Oxia's clients have one address, so the Service must avoid a peer that reaches no
            # Raft group. Only Oxia's port reports that.
            httpGet: {path: "/readyz?caught-up", port: {{ ternary "oxia" "store" .Values.oxia.enabled }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if $wait }}
          # A deleted pod keeps serving until the cluster can do without it, or until `kv store end-wait`.
          lifecycle:
            preStop:
              exec:
                # In the TLS mode accept, other peers may have no TLS.
                command: [{{ if eq .Values.tls.mode "accept" }}env, FLOTILLA_TLS_DIR=, {{ end }}kv, store, can-stop, "127.0.0.1:7110", "--wait={{ $wait }}s", --hook=kubernetes]
          {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        {{- include "flotilla.tlsVolume" . | nindent 8 }}
        {{- with .Values.secretsKey.secretName }}
        - name: secrets-key
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "flotilla.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
