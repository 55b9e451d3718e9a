<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE safe>
<safe>
  <macro name="DATA" value="/srv/crm"/>
  <macro name="IP" value="10.20.0.50"/>
  <service mode="mirror" boot="on" defaultprim="alpha" maxloop="5" loop_interval="12">
    <heart pulse="500">
      <heartbeat name="default"/>
      <heartbeat name="private" ident="flow"/>
    </heart>
    <vip>
      <interface_list>
        <interface check="on" arpreroute="on">
          <real_interface>
            <virtual_addr addr="%IP%" where="one_side_alias" netmask="255.255.0.0"/>
          </real_interface>
        </interface>
      </interface_list>
    </vip>
    <rfs async="none" acl="on" nbrei="3" reiallowedbw="20000">
      <replicated dir="%DATA%/files" mode="read_only">
        <tocheck path="version"/>
        <notreplicated path="run/crm.pid"/>
        <notreplicated regexpath=".*\.tmp$"/>
        <notreplicated regexpath="!.*\.mdf$"/>
      </replicated>
      <replicated dir="/var/spool/files"/>
    </rfs>
    <user nicestoptimeout="90">
      <var name="CRM_HOME" value="%DATA%"/>
    </user>
    <errd polltimer="20s">
      <proc name="crmd" atleast="2" action="restart" class="prim"/>
      <proc name="postgresql" service="yes" action="stopstart" class="prim" start_after="3"/>
      <proc name="java" argregex=".*crm.*" action="restart" class="prim"/>
    </errd>
    <check>
      <tcp ident="web" when="prim">
        <to addr="%IP%" port="8080" interval="10" timeout="5"/>
      </tcp>
      <ping ident="router"><to addr="10.20.0.1"/></ping>
      <custom ident="depth" when="prim" exec="queue-depth" arg="100" action="restart"/>
      <splitbrain ident="witness" exec="ping" arg="10.20.0.1"/>
    </check>
    <failover><![CDATA[ deep: if (custom.depth == down) then stopstart(); ]]></failover>
    <telemetry to="10.20.0.9"/>
  </service>
</safe>
