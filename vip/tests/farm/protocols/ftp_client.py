# Usage: ftp_client.py SERVER CLIENT...
# Downloads the file `name` by passive FTP from each client address, and prints its content.
import ftplib
import sys

server, *clients = sys.argv[1:]
for client in clients:
    with ftplib.FTP(server, "anonymous", timeout=30, source_address=(client, 0)) as ftp:
        ftp.retrlines("RETR name")
