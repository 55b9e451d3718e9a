<cluster>
  <lans port="4800">
    <lan name="default" command="on">
      <node name="alpha" addr="10.20.0.1"/>
      <node name="beta" addr="10.20.0.2"/>
    </lan>
    <lan name="private">
      <node name="alpha" addr="[fd00::1]"/>
      <node name="beta" addr="[fd00::2]"/>
    </lan>
  </lans>
</cluster>
