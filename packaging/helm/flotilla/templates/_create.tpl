{{- define "flotilla.createName" -}}
{{ include "flotilla.name" . | trunc 45 | trimSuffix "-" }}-create
{{- end }}

{{/*
Not empty if this installation is known to be that of a new cluster.
For `helm template`, and so for Argo CD, every rendering is an installation, and `lookup` finds nothing.
An API server answers with a list even if it has no claims, so an empty answer proves nothing.
*/}}
{{- define "flotilla.isNew" -}}
{{- if .Release.IsInstall }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}
{{- $isNew := true }}
{{- range .items }}
{{- if regexMatch (printf "^data-%s-[0-9]+$" (include "flotilla.name" $ | regexQuoteMeta)) .metadata.name }}
{{- $isNew = false }}
{{- end }}
{{- end }}
{{- if $isNew }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "flotilla.createJob" -}}
{{- $seconds := 3600 -}}
backoffLimit: 6
activeDeadlineSeconds: {{ $seconds }}
template:
  metadata:
    # The Services and the disruption budget must not select this pod.
    labels:
      app.kubernetes.io/name: flotilla-create
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  spec:
    restartPolicy: Never
    {{- include "flotilla.pod" . | nindent 4 }}
    containers:
      - name: create
        {{- include "flotilla.container" . | nindent 8 }}
        command: [sh, -ec]
        args:
          # A rollback, or a repair of drift, can bring back a Job that somebody has deleted.
          - |
            now=`date +%s`
            if [ "$now" -gt "$CREATE_UNTIL" ]; then
              echo "nothing is created, because the installation is over: for a new cluster, run kv init --create in the first pod"
            else
              exec kv init --create --wait=10m
            fi
        env:
          - {name: CREATE_UNTIL, value: "{{ add (now | unixEpoch) $seconds }}"}
          - name: FLOTILLA_PLACEMENT
            value: {{ include "flotilla.addresses" (list . 7110 ",") | quote }}
          {{- if .Values.tls.secretName }}
          - {name: FLOTILLA_TLS_DIR, value: /etc/flotilla/tls}
          - {name: FLOTILLA_TLS_NODE_NAME, value: {{ include "flotilla.nodeName" . }}}
          {{- end }}
        resources: {{ toJson .Values.backup.resources }}
        {{- if .Values.tls.secretName }}
        volumeMounts:
          - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
        {{- end }}
    {{- with include "flotilla.tlsVolume" . }}
    volumes:
      {{- . | nindent 6 }}
    {{- end }}
    tolerations: {{ toJson .Values.tolerations }}
    nodeSelector: {{ toJson .Values.nodeSelector }}
{{- end }}
