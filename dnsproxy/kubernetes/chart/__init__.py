"""What keeps pods from starting on a node before its agent is ready: taints, and a CNI plugin."""
