crm_ready() {
    [ -e "$CRM_HOME/licence" ]
}
