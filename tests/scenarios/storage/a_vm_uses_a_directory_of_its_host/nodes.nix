# The guest of `files` shares a directory of alpha, which pins it there.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  vms.files = {
    host = "alpha";
    uses = {
      shares = [
        {
          tag = "data";
          source = "/srv/files";
          socket = "/run/blixard-shares/files-0-data.sock";
          readOnly = false;
          command = "/usr/bin/virtiofsd --shared-dir=/srv/files";
        }
      ];
      words = [ "/srv/files" ];
    };
  };
}
