# Extracts the manual page for one configuration file from docs/configuration.md: the common
# introduction, then the section whose heading is FILE. Adds the blank lines that lowdown needs
# around blocks.
BEGIN { print "# NAME\n\nunderstudy-" FILE " - " WHAT "\n\n# DESCRIPTION\n"; mine = 1 }
!code && /^# / { next }
!code && /^## / { mine = ($0 == "## " FILE); if (mine) print "# KEYS\n"; next }
!mine { if (/^```/) code = !code; next }
/^```/ { if (!code) print ""; code = !code; print; if (!code) print ""; next }
!code && /^### / { print "# " toupper(substr($0, 5)) "\n"; next }
!code && /^- / && !list { print "" }
{ list = /^- / || (list && !/^$/); print }
