{{- /*
The Job that creates the cluster. It is no hook: with --wait, a hook would wait for peers that wait for it.
An upgrade keeps the Job as it is, so that a rollback does not run it again.
*/}}
{{- $job := include "flotilla.createName" . }}
{{- $spec := dig "metadata" "annotations" "flotilla/spec" "" (lookup "batch/v1" "Job" .Release.Namespace $job) }}
{{- if and (not $spec) (include "flotilla.isNew" .) }}
{{- if hasPrefix "0.5." .Values.image.tag }}
{{- fail "an image of version 0.5 cannot create a cluster with this chart: remove image.tag, or use the chart of that version" }}
{{- end }}
{{- $spec = include "flotilla.createJob" . }}
{{- end }}
{{- if $spec }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  annotations:
    flotilla/spec: {{ toJson $spec }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
