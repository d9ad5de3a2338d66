{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
}
