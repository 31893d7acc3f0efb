# `kubectl apply -f deploy/kubernetes` applies files in name order, so the 00- prefix creates the namespace first.
apiVersion: v1
kind: Namespace
metadata:
  name: posting-engine
