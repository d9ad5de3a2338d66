{ cluster }:
cluster {
  hosts.alpha = { };
  vms.web.ready = "http://192.168.1.100/";
}
