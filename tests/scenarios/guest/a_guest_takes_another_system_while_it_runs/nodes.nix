{ cluster }:
cluster {
  hosts.alpha = { };
  vms.web = {
    updatePolicy = "live";
    minHealthySeconds = 0;
  };
}
