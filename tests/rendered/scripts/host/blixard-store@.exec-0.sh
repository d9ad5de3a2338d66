exec "$VIRTIOFSD"
