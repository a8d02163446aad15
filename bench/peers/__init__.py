"""The client processes of etcd."""
