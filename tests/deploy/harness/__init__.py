"""What all deployment tests share: a sandbox, hosts in it, and a client that keeps writing."""
