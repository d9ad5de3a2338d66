# Additional options of NixOS test VMs, by name. Each serves the same URLs as the rig's guest of that name.
{
  # Serves the host's store at /data, and a credential at /token.
  assets = {
    credentials.token = "/run/secrets/token";
    config = {
      microvm.shares = [
        {
          proto = "virtiofs";
          tag = "ro-store";
          source = "/nix/store";
          mountPoint = "/nix/.ro-store";
        }
      ];
      systemd.services.http = {
        serviceConfig.LoadCredential = "token";
        preStart = ''
          mkdir -p /run/www
          ln -sfn /nix/store /run/www/data
          ln -sf /run/credentials/http.service/token /run/www/token
        '';
      };
    };
  };

  # Serves an SQLite database on a volume at /cgi-bin/sql.
  shop.config =
    { pkgs, ... }:
    let
      sql = builtins.replaceStrings [ "/bin/sqlite3" ] [ "${pkgs.sqlite}/bin/sqlite3" ] (
        builtins.readFile ../rig/microvm/guest/sql
      );
    in
    {
      microvm.volumes = [
        {
          image = "data.img";
          mountPoint = "/data";
          size = 64;
        }
      ];
      systemd.services.http.preStart = ''
        install -D ${pkgs.writeShellScript "sql" sql} /run/www/cgi-bin/sql
      '';
    };
}
