# shellcheck shell=sh
# server: ejabberd
# client: python3-slixmpp
# unflushed: Mnesia commits a transaction without flushing its log.

preconfigure() {
    echo 'ejabberd ejabberd/hostname string example.test' | debconf-set-selections
}

set_up_server() {
    ejabberdctl started
    ejabberdctl register alice example.test secret
}

# The items are contacts in the roster of alice.
set_up_client() {
    cat > /usr/local/bin/roster << 'END'
#!/usr/bin/python3
"""Usage: roster SERVER [CONTACT]. Adds the contact, and prints the server's roster."""
import ssl
import sys

import slixmpp


async def main():
    client.connect((sys.argv[1], 5222))
    await client.wait_until("session_start", timeout=10)
    for contact in sys.argv[2:]:
        await client.update_roster(contact, name=contact)
    reply = await client.get_roster()
    print(*reply["roster"]["items"], sep="\n")
    await client.disconnect()


client = slixmpp.ClientXMPP("alice@example.test", "secret")
# The package's certificate is self-signed.
client.ssl_context.check_hostname = False
client.ssl_context.verify_mode = ssl.CERT_NONE
client.loop.run_until_complete(main())
END
    chmod +x /usr/local/bin/roster
}

write() {
    timeout 20 roster "$SERVER" "item$1@example.test"
    # Erlang's disk_log keeps a record in the process for up to 2 s, where no flush can reach it.
    sleep 3
}

verify() {
    timeout 20 roster "$SERVER" | grep -Fx "item$1@example.test"
}
