<!DOCTYPE safe>
<safe>
  <service mode="farm">
    <farm><lan name="default"/></farm>
    <vip tcpreset="off">
      <interface_list>
        <interface name="eth0">
          <virtual_interface type="vmac_directed">
            <virtual_addr addr="10.20.0.60" where="alias"/>
          </virtual_interface>
        </interface>
      </interface_list>
      <loadbalancing_list>
        <group name="web">
          <cluster><host name="alpha" power="2"/><host name="beta" power="1"/></cluster>
          <rule proto="arp" filter="on_addr"/>
          <rule port="80" proto="tcp" filter="on_addr"/>
          <rule port="443" proto="tcp" filter="on_port"/>
        </group>
      </loadbalancing_list>
    </vip>
    <user/>
    <check>
      <tcp ident="web" when="both" action="stopstart"><to addr="localhost" port="80"/></tcp>
    </check>
  </service>
</safe>
