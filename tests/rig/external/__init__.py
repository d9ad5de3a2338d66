"""The clients and servers outside the cluster that send it requests or receive its reports."""
